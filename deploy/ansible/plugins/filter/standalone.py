"""Filters that plan the playbooks of a cluster without Kubernetes. Only the role standalone uses them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ansible_collections.basalt.storage.plugins.module_utils import standalone_plan


class FilterModule:
    """Ansible's entry point."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Returns the filters by name."""
        return {
            "_standalone_overview": standalone_plan.overview,
            "_standalone_plan": standalone_plan.plan,
            "_standalone_removal": standalone_plan.removal,
            "_standalone_turns": standalone_plan.turns,
        }
