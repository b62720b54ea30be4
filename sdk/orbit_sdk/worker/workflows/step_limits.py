"""Checks the limits on the number and the size of a task's steps in advance.

Otherwise Orbit could refuse the record of a gather or an atomic step that has already taken effect.
"""

from collections.abc import Mapping
from typing import Any

from orbit_sdk.contract.limits import SIGNAL_PREFIX, STEP_RESULTS_BYTES_MAX, STEPS_MAX
from orbit_sdk.encoding.jsoncodec import encode
from orbit_sdk.encoding.values import marked
from orbit_sdk.worker.outcomes import Fail
from orbit_sdk.worker.workflows import step_codec


def has_room(done: Mapping[str, Any], *, size: int, steps: int = 1) -> bool:
    """Whether further steps with `size` bytes fit. Orbit drops the copied outcomes of gathers to make room."""
    done = dict(done)  # Another thread may record a step.
    gathers = [name for name, value in done.items() if step_codec.is_wait_record(value) and "children" in value]
    droppable = set(map(step_codec.outcomes_name, gathers))
    # Neither those copies nor signals count against the limits.
    counted = [value for name, value in done.items() if name not in droppable and not name.startswith(SIGNAL_PREFIX)]
    used_bytes = sum(len(encode(marked(value))) for value in counted if value is not None)
    return len(counted) + steps <= STEPS_MAX and used_bytes + size <= STEP_RESULTS_BYTES_MAX


def require_room(done: Mapping[str, Any], what: str, *, size: int) -> None:
    if not has_room(done, size=size):
        limits = f"{STEPS_MAX} steps or {STEP_RESULTS_BYTES_MAX} bytes of results"
        raise Fail("STEP_LIMIT", f"with {what}, the task would have more than {limits}")
