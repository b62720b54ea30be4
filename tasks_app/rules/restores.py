"""Recognizes the tasks that may have run in the time that a restore has erased.

A recovery raises their fencing tokens to its own time, in microseconds. That exceeds every token issued before,
even if the same backup is restored twice. No task reaches such a token by being claimed, so it also marks the task.
"""

import re
from typing import Final

RESTORED: Final = "RESTORED"  # the error code of a task that is UNKNOWN for this reason
_RAISED_TOKEN_MIN: Final = 10**15
RAISED_TOKEN: Final = re.compile(r"[1-9][0-9]{15}")


def may_have_run(fencing_token: int) -> bool:
    """Whether the task may have had attempts, steps and children of which Orbit has no record."""
    return fencing_token >= _RAISED_TOKEN_MIN
