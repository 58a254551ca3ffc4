"""Waiting in tests: the twin of tests/wait."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
INTERVAL_SECONDS = 0.2


def eventually(goal: str, attempt: Callable[[], T], seconds: float = 60) -> T:
    """Repeats `attempt` until its result is true, and returns that.

    Only the pauses count towards the limit, because attempts take longer on a busy machine.
    """
    for _ in range(int(seconds / INTERVAL_SECONDS) + 1):
        if result := attempt():
            return result
        time.sleep(INTERVAL_SECONDS)
    raise TimeoutError(f"timed out waiting until {goal}")
