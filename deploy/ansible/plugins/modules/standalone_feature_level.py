#!/usr/bin/python
"""Raise the feature level to the highest that all programs support."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_feature_level
short_description: Raise the feature level to the highest that all programs support
description:
  - There is no rollback afterwards.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  check_version:
    description: Raise nothing, and refuse a rolling change to this version if the level does not allow it.
    type: str
author: The Basalt authors
"""

import re

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import BasaltError, Json, ask, finish

OPTIONS: dict[str, Json] = {"check_version": {"type": "str"}}

# First release of each level that this collection works with (docs/reference/feature-levels.md).
RELEASES = {20: (0, 3), 21: (0, 4)}


def check(version: str) -> None:
    try:
        level = ask("status")["cluster"]["featureLevel"]
    except BasaltError:
        # A rollback must be able to bring a failed control plane back.
        # Nothing that runs is stopped without a cordon, which needs an answer too.
        return
    if level < min(RELEASES):
        raise BasaltError(
            f"the cluster is at feature level {level}, and a rolling upgrade needs release 0.3.0 at "
            "level 20, so nothing was changed: upgrade release by release to 0.3.0, with the collection of "
            "each and basalt_raise_feature_level, or stop the cluster and start it with this release, as "
            "docs/operate/upgrade.md says"
        )
    if tuple(map(int, re.findall(r"\d+", version))) < RELEASES[min(level, max(RELEASES))]:
        raise BasaltError(
            f"version {version} does not support the cluster's feature level {level}, so nothing was "
            "changed: set basalt_version to the version that runs, or to a newer one"
        )


def converge(params: Json, check_mode: bool) -> Json:
    if params["check_version"]:
        check(params["check_version"])
        return {"changed": False}
    answer = ask("members", "raise-level", *(["--dry-run"] if check_mode else []))
    return {"changed": answer["changed"], "level": answer["level"]}


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
