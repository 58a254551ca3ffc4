"""Argument spec of an entry of `basalt_volumes`."""

from __future__ import annotations

VOLUME = {
    "name": {"type": "str", "required": True},
    "state": {"type": "str", "choices": ["connected", "disconnected"], "default": "connected"},
    "mount": {"type": "str"},
    "fstype": {"type": "str", "choices": ["ext4", "xfs"], "default": "ext4"},
    "options": {"type": "str", "default": "defaults"},
    "shared": {"type": "bool", "default": False},
}
