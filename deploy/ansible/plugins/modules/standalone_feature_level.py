#!/usr/bin/python
"""Raise the feature level to the highest that all programs support."""

from __future__ import annotations

DOCUMENTATION = r"""
module: standalone_feature_level
short_description: Raise the feature level to the highest that all programs support
description:
  - There is no rollback afterwards.
  - Only the role C(standalone) uses this module, and its options may change.
options: {}
author: The Basalt authors
"""


from ansible.module_utils.basic import AnsibleModule
from ansible_collections.basalt.storage.plugins.module_utils.standalone import Json, ask, finish

OPTIONS: dict[str, Json] = {}


def converge(_params: Json, check_mode: bool) -> Json:
    answer = ask("members", "raise-level", *(["--dry-run"] if check_mode else []))
    return {"changed": answer["changed"], "level": answer["level"]}


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    finish(module, lambda: converge(module.params, module.check_mode))


if __name__ == "__main__":
    main()
