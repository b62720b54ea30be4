"""Warns about a task that keeps its worker slot while it waits for another task."""

from collections.abc import Callable
from contextvars import ContextVar

_WARNING = (
    "%s keeps its worker slot while it waits for another task. If all slots do that, the queue stops. "
    "Use context.gather() in a task with steps=True, which frees the slot."
)
# The name of the task that runs in this context, and the function that writes a warning to its attempt's log.
_running: ContextVar[tuple[str, Callable[..., None]] | None] = ContextVar("orbit_slot_holder", default=None)
_first_waits: dict[str, object] = {}  # by task name, a unique marker of the wait that has logged the warning


def begin(task_name: str, warn: Callable[..., None]) -> None:
    """Record that the current context runs an attempt of this task."""
    _running.set((task_name, warn))


def is_in_task() -> bool:
    return _running.get() is not None


def warn_if_in_task(timeout: float | None) -> None:
    """Warn once for each task function in this process."""
    running = _running.get()
    if timeout == 0 or running is None:
        return
    task_name, warn = running
    this_wait = object()
    if _first_waits.setdefault(task_name, this_wait) is this_wait:  # This is atomic, so concurrent attempts warn once.
        warn(_WARNING, task_name)
