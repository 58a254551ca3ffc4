#!/usr/bin/python
"""Write the certificates and settings of a host."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_files
short_description: Write the certificates and settings of a host
description:
  - Settings that a running process lacks are staged beside their file, until the process is restarted.
  - Certificates and keys never appear in a diff.
  - Only the role C(standalone) uses this module, and its options may change.
options:
  certificates:
    description: Content of the files by folder and name. An empty text stands for a new file in check mode.
    type: dict
    required: true
  peers:
    description: All members. Without any, only the certificates are written.
    type: list
    elements: "dict"
    default: []
  cluster:
    description: Name of the cluster.
    type: str
  node:
    description: Name of the node, if the host is one.
    type: str
  member:
    description: The host's member, if it has one.
    type: dict
  node_settings:
    description: Further flags of the daemon.
    type: dict
    default: {}
  control_settings:
    description: Further flags of the member.
    type: dict
    default: {}
author: The Basalt authors
"""

import contextlib
import grp
import hashlib
import json
import os
import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import (
    CLI_CONFIG,
    CONTROL,
    DIGEST,
    ETC,
    NODE,
    BasaltError,
    Json,
    Service,
    finish,
    read,
    write,
)

OPTIONS: dict[str, Json] = {
    "certificates": {"type": "dict", "required": True, "no_log": True},
    "peers": {"type": "list", "elements": "dict", "default": []},
    "cluster": {"type": "str"},
    "node": {"type": "str"},
    "member": {"type": "dict"},
    "node_settings": {"type": "dict", "default": {}},
    "control_settings": {"type": "dict", "default": {}},
}
HEADER = "# Written by Ansible (basalt.storage). Changes here are overwritten.\n"
# Flags that the role sets itself, or on whose defaults it relies.
RESERVED = re.compile(
    r"node|member-id|cluster-name|bootstrap|config|control(-file)?|(api-)?peers|(api|peer)-(listen|advertise)"
    r"|data-dir|tls-.*|insecure-plaintext|ansible-digest"
)


class Files:
    """Files that are being brought up to date."""

    def __init__(self, check_mode: bool) -> None:
        self.check_mode = check_mode
        self.diff: list[Json] = []
        self.outdated: list[str] = []

    def note(self, path: Path, before: str, after: str) -> None:
        self.diff.append(
            {"before_header": str(path), "after_header": str(path), "before": before, "after": after}
        )

    def put(self, path: Path, text: str, mode: int = 0o644, group: int = 0, *, secret: bool = False) -> None:
        old = read(path)
        if old == text and (path.stat().st_mode & 0o777, path.stat().st_gid) == (mode, group):
            return
        if secret:
            self.note(path, "" if old is None else "(old content)\n", "(new content)\n")
        else:
            self.note(path, old or "", text)
        if not self.check_mode:
            write(path, text, mode, group)

    def put_certificate(self, folder: str, files: dict[str, str]) -> None:
        path, group = ETC / "tls" / folder, 0
        if folder == "control":
            # The package makes the group, so only check mode can lack it.
            with contextlib.suppress(KeyError):
                group = grp.getgrnam("basalt").gr_gid
        if not self.check_mode:
            path.mkdir(parents=True, exist_ok=True)
            os.chown(path, 0, group)
            path.chmod(0o750 if group else 0o700)
        for name, text in files.items():
            self.put(path / name, text, 0o640 if group else 0o600, group, secret=True)

    def put_settings(self, service: Service, settings: Json, addresses: dict[str, str], is_new: bool) -> None:
        """Writes a unit's variables. `addresses` only lead to the cluster, and are not worth a restart."""
        digest = hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()[:16]
        lines = [assignment(name, value) for name, value in {**settings, **addresses}.items()]
        text = "".join([HEADER, *sorted(lines), f'{DIGEST}="{digest}"\n'])
        running = None if is_new else service.environment()
        if running is not None and running.get(DIGEST) != digest:
            self.outdated.append(service.kind)
            if text not in (read(service.staged), read(service.settings)):
                self.note(service.settings, read(service.settings) or "", text)
            if not self.check_mode:
                write(service.staged, text)
            return
        self.put(service.settings, text)
        if not self.check_mode:
            service.staged.unlink(missing_ok=True)
        if running is not None and service.runs_old_program():
            self.outdated.append(service.kind)


def converge(params: Json, check_mode: bool) -> Json:
    files, member, peers = Files(check_mode), params["member"], params["peers"]
    of_node, of_member = checked(params["node_settings"]), checked(params["control_settings"])
    os.umask(0o022)
    for folder, content in params["certificates"].items():
        files.put_certificate(folder, content)
    control = [peer["api"] for peer in peers]
    if peers:
        tls = {"tls-ca": "ca.crt", "tls-cert": "tls.crt", "tls-key": "tls.key"}
        lines = [f'{key} = "{ETC}/tls/cli/{name}"\n' for key, name in tls.items()]
        files.put(CLI_CONFIG, "".join([HEADER, f"control = {json.dumps(control)}\n", *lines]))
    if peers and params["node"]:
        files.put(ETC / "members", ",".join(control) + "\n")
        files.put_settings(NODE, {**of_node, "node": params["node"]}, {"control": ",".join(control)}, False)
    if peers and member:
        of_member.update({"member-id": member["id"], "cluster-name": params["cluster"]})
        of_member.update({"api-listen": member["api"], "peer-listen": member["peer"]})
        lists = {
            flag: ",".join(f"{peer['id']}={peer[key]}" for peer in peers)
            for flag, key in (("peers", "peer"), ("api-peers", "api"))
        }
        files.put_settings(CONTROL, of_member, lists, member["is_new"])
    return {"changed": bool(files.diff), "diff": files.diff, "outdated": files.outdated}


def checked(settings: Json) -> Json:
    """Returns a user's settings by the names of their flags."""
    flags = {str(name).replace("_", "-"): value for name, value in settings.items()}
    for name, value in flags.items():
        if not re.fullmatch(r"[a-z][a-z0-9-]*", name):
            raise BasaltError(f"{name!r} is no name of a setting: write it as its flag, such as log-filter")
        if RESERVED.fullmatch(name):
            raise BasaltError(f"the setting {name} belongs to the role, and cannot be changed")
        if not isinstance(value, (str, int)) or not str(value).isprintable():
            raise BasaltError(f"the setting {name} must be a number, a boolean or one line of text")
    return flags


def assignment(flag: str, value: object) -> str:
    """Returns a line of an EnvironmentFile, quoted as systemd.exec(5) describes."""
    text = json.dumps(value) if isinstance(value, bool) else str(value)
    quoted = re.sub(r'(["\\`$])', r"\\\1", text)
    return f'BASALT_{flag.upper().replace("-", "_")}="{quoted}"\n'


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
