"""The archive of `kubectl basalt support-bundle`."""

from __future__ import annotations

DOCUMENTATION = r"""
module: kube_support_bundle
short_description: Write a support bundle of Basalt in Kubernetes
description:
  - Part of the role C(kubernetes). It only reads the cluster, and never replaces a file.
author: The Basalt authors
extends_documentation_fragment: [basalt.storage.kube]
options:
  dest:
    description: Path of the archive.
    type: str
    required: true
  since:
    description: Age of the oldest log lines.
    type: str
    default: 24h
"""

EXAMPLES = r"""
- name: Write a support bundle
  basalt.storage.kube_support_bundle:
    cluster: {}
    dest: /tmp/basalt-support.tar.gz
"""

RETURN = ""

from ..module_utils.kube import COMMAND_SECONDS, Kube, run_module


def collect(kube: Kube) -> None:
    dest = kube.params["dest"]
    kube.program("kubectl-basalt")
    if kube.change("support bundle", None, dest):
        flags = [f"--since={kube.params['since']}", f"--timeout={kube.timeout}s"]
        kube.basalt("support-bundle", *flags, "--", dest, seconds=kube.timeout + COMMAND_SECONDS)


def main() -> None:
    run_module(
        {"dest": {"type": "str", "required": True}, "since": {"type": "str", "default": "24h"}}, collect
    )


if __name__ == "__main__":
    main()
