"""Keeps secrets out of error reports, which show the `repr` of settings and of each frame's local variables."""

import sys
from types import TracebackType


class Secret(str):
    """A string whose `repr` hides it. Strings that are derived from it, as by `strip()`, are ordinary ones."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


class HiddenFrames:
    """Removes the frames of a block's calls, whose variables may hold a secret, from any exception and its causes."""

    def __enter__(self) -> None:
        # An exception that the caller is already handling did not come from the block, so it keeps its traceback.
        self._callers_error = sys.exception()

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        if error is None or traceback is None:
            return
        traceback.tb_next = None  # Only the frame with the `with` statement remains.
        seen = {id(error), id(self._callers_error)}
        pending = _causes(error)
        while pending:
            cause = pending.pop()
            if id(cause) not in seen:
                seen.add(id(cause))
                cause.__traceback__ = None
                pending += _causes(cause)


def _causes(error: BaseException) -> list[BaseException]:
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return [cause for cause in (error.__cause__, error.__context__, *members) if cause is not None]
