"""Calls of kubectl-basalt for the modules of a cluster without Kubernetes.

The program validates, compares and waits. A module only translates its options and the answer.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.common.process import get_bin_path

from . import release_0_3

Json = dict[str, Any]

CONNECTION_ARGUMENTS: dict[str, Json] = {
    "config": {"type": "path"},
    "executable": {"type": "path", "default": "kubectl-basalt"},
}
OBJECT_ARGUMENTS: dict[str, Json] = {
    **CONNECTION_ARGUMENTS,
    "name": {"type": "str", "required": True},
    "state": {"type": "str", "default": "present", "choices": ["present", "absent"]},
    "wait": {"type": "bool", "default": True},
    "wait_timeout": {"type": "int", "default": 600},
}
PREFIX = "kubectl-basalt: "
# Options that allow a loss. Each has a flag of its name.
PERMISSIONS = ("allow_removal", "discard_trash")


def flag_of(option: str) -> str:
    return "--" + option.replace("_", "-")


def fields(options: Mapping[str, Any], *names: str) -> Json:
    """Returns those of the named options that are set, under their names in a custom resource."""

    def camel_case(name: str) -> str:
        first, *others = name.split("_")
        return first + "".join(word.capitalize() for word in others)

    return {camel_case(name): options[name] for name in names if options[name] is not None}


def texts(labels: Mapping[Any, Any] | None) -> dict[str, str] | None:
    """Returns labels as texts. YAML reads `rack: 1` as a number."""
    if labels is None:
        return None
    return {str(key): json.dumps(it) if isinstance(it, bool) else str(it) for key, it in labels.items()}


def is_not_found(output: str) -> bool:
    """Tells if a failed command has printed the document for a name that names nothing in service."""
    try:
        return bool(json.loads(output).get("reason") == "NotFound")
    except ValueError:
        return False


class Cli:
    """The program, with the connection that a module's options name."""

    def __init__(self, module: AnsibleModule) -> None:
        self.module = module
        try:
            self._program = get_bin_path(module.params["executable"])
        except ValueError:
            module.fail_json(
                msg=f"{module.params['executable']} is not on this host: delegate the task to a node of the"
                " cluster, or install the package basalt-cli"
            )

    def run(self, *arguments: str, data: str | None = None, missing_ok: bool = False) -> Json:
        """Returns the answer to a command. With `missing_ok`, it is empty if the named object is absent."""
        config = self.module.params["config"]
        command = [self._program, "--output=json", *([f"--config={config}"] if config else []), *arguments]
        # By default, Ansible would expand `$NAME` and `~` in the arguments.
        status, output, errors = self.module.run_command(command, data=data, expand_user_and_vars=False)
        if status == 0:
            try:
                answer: Json = json.loads(output)
            except ValueError:
                self.module.fail_json(msg=f"{self._program} printed no JSON", stdout=output, stderr=errors)
            return answer
        # Lines of progress come before the error.
        message = errors.rpartition(PREFIX)[2].strip() or f"{self._program} ended with status {status}"
        if missing_ok and (is_not_found(output) or release_0_3.is_not_found(message)):
            return {}
        for option in PERMISSIONS:
            message = message.replace(flag_of(option), f"{option}: true")
        self.module.fail_json(msg=message, rc=status, stderr=errors)
        return {}

    def find(self, noun: str, name: str) -> Json | None:
        """Returns the node, volume or snapshot of this name."""
        found = self.run(f"{noun}s", "--", name, missing_ok=True).get(f"{noun}s")
        return found[0] if found else None

    def apply(self, kind: str, spec: Json, labels: Json | None = None, dry_run: bool = False) -> Json:
        """Creates or changes the module's object."""
        metadata = {"name": self.module.params["name"], "labels": labels or {}}
        manifest = {"apiVersion": "basalt.storage/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec}
        removal = self.permissions(*PERMISSIONS)
        return self.run("apply", "--filename=-", *removal, *self._flags(dry_run), data=json.dumps(manifest))

    def end_check_without_source(self, noun: str, spec: Json, source: tuple[str, str], **more: Any) -> None:
        """Ends check mode with a creation if the source is missing, since an earlier task may create it."""
        name = self.module.params["name"]
        if not self.module.check_mode or self.find(*source) or self.find(noun, name):
            return
        self.module.warn(f"There is no {' '.join(source)}. A real run fails unless it creates that first.")
        result = {"kind": noun, "name": name, "before": None, "after": spec, "object": None}
        self.finish({"changed": True, "results": [result]}, **more)

    def permissions(self, *options: str) -> list[str]:
        """Returns the flags of those options that are true."""
        return [flag_of(option) for option in options if self.module.params.get(option)]

    def on_object(self, verb: str, noun: str, *flags: str) -> Json:
        """Runs a command such as `delete volume` on the module's object."""
        return self.run(verb, noun, *flags, *self._flags(False), "--", self.module.params["name"])

    def finish(self, answer: Json, **more: Any) -> None:
        """Ends the module with the outcome of `apply`, `change` or `delete`."""
        result = answer["results"][0]
        header = f"{result['kind']} {result['name']}"
        diff: Json = {"before_header": header, "after_header": header}
        for side in ("before", "after"):
            diff[side] = {**(result[side] or {}), **result.get("diff", {}).get(side, {})}
        self.module.exit_json(
            changed=answer["changed"],
            diff=diff,
            spec=result["after"],
            **{result["kind"]: result["object"]},
            **more,
        )

    def _flags(self, dry_run: bool) -> list[str]:
        if self.module.params["wait_timeout"] < 1:
            self.module.fail_json(msg="wait_timeout must be at least 1; `wait: false` turns the wait off")
        if dry_run or self.module.check_mode:
            return ["--dry-run"]
        return (
            ["--wait", f"--timeout={self.module.params['wait_timeout']}s"]
            if self.module.params["wait"]
            else []
        )
