"""Frees the local variables that an exception keeps alive.

An exception refers to its frames, and one of them usually refers back to it, in the SDK, asgiref or asyncio. Only a
garbage collection would free such a cycle, and its timing ignores how large the objects are.

`traceback.clear_frames` would miss the exception's causes and the callers of its frames. Dropping `__traceback__` frees
nothing while a log handler keeps the record, and takes the traceback from code that kept the exception.
"""

import traceback
from types import FrameType


def release_locals(*errors: BaseException, keep: BaseException | None = None) -> None:
    """Clear the finished frames of these exceptions and their causes, except `keep`, which is still being handled."""
    unvisited: list[BaseException | None] = list(errors)
    seen = {id(keep)}
    cleared: set[FrameType] = set()
    while unvisited:
        error = unvisited.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        unvisited += [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            unvisited += error.exceptions
        frame: FrameType | None
        for frame, _ in traceback.walk_tb(error.__traceback__):
            # A frame keeps its callers alive, so they are cleared too, up to the first that is still running.
            while frame is not None and frame not in cleared and _clear(frame):
                cleared.add(frame)
                frame = frame.f_back


def _clear(frame: FrameType) -> bool:
    try:
        frame.clear()
    except RuntimeError:  # It is still running, or suspended.
        return False
    return True
