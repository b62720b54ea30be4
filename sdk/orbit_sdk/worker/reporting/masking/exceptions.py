"""Copies an exception for log handlers: the same class name and lines, a masked message, and no local variables.

The exception itself cannot be changed, because the task may still handle it, and its frames may still be running.
"""

import traceback
from collections.abc import Iterator
from functools import lru_cache
from types import FunctionType, TracebackType

from orbit_sdk.encoding.safe_text import text_of
from orbit_sdk.worker.reporting.masking.values import Mask, with_causes

ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]
_ORIGINAL = "_orbit_original"


def masked_exc_info(error: BaseException, mask: Mask) -> ExcInfo:
    error = original_of(error)
    copies: dict[int, BaseException] = {}

    def copy_of(original: BaseException) -> BaseException:
        if id(original) not in copies:
            members = original.exceptions if isinstance(original, BaseExceptionGroup) else ()
            copies[id(original)] = _copy(original, [copy_of(member) for member in members], mask)
        return copies[id(original)]

    for original in with_causes(error):
        copy = copy_of(original)
        copy.__cause__ = None if original.__cause__ is None else copy_of(original.__cause__)
        copy.__context__ = None if original.__context__ is None else copy_of(original.__context__)
        copy.__suppress_context__ = original.__suppress_context__
    return exc_info_of(copy_of(error))


def exc_info_of(error: BaseException) -> ExcInfo:
    return type(error), error, error.__traceback__


def original_of(error: BaseException) -> BaseException:
    original: BaseException = vars(error)[_ORIGINAL]() if _ORIGINAL in vars(error) else error
    return original


def _copy(error: BaseException, members: list[BaseException], mask: Mask) -> BaseException:
    names = (type(error).__module__, type(error).__qualname__)
    if isinstance(error, BaseExceptionGroup):
        copy = _class_named(*names, is_group=True)(mask(error.message), members)
    else:
        copy = _class_named(*names, is_group=False)(mask(text_of(error)))
    for note in vars(error).get("__notes__") or ():
        copy.add_note(mask(text_of(note)))
    # The original is kept inside a function, so that printing the copy's attributes does not reveal it.
    vars(copy)[_ORIGINAL] = lambda: error
    return copy.with_traceback(_without_variables(error.__traceback__))


@lru_cache(maxsize=256)
def _class_named(module: str, name: str, *, is_group: bool) -> type[BaseException]:
    """Return a plain class with the name of a real one, whose constructor or message may need other data."""
    base = ExceptionGroup if is_group else Exception
    # The mark keeps a workflow from rebuilding a step's recorded exception in this class instead of the real one.
    attributes = {"__module__": module, "__qualname__": name, "_orbit_stand_in": True}
    return type(name.rpartition(".")[2], (base,), attributes)


def _without_variables(frames: TracebackType | None) -> TracebackType | None:
    copied = None
    for frame, line in reversed(list(traceback.walk_tb(frames))):
        real = frame.f_code
        line = max(line or 0, 0)
        code = _empty.__code__.replace(
            co_filename=real.co_filename, co_name=real.co_name, co_qualname=real.co_qualname, co_firstlineno=line
        )
        # Python cannot create a frame directly. An unstarted generator supplies one, with the real frame's names.
        generator = FunctionType(code, {"__name__": frame.f_globals.get("__name__", "")})()
        copied = TracebackType(copied, generator.gi_frame, 0, line)
    return copied


def _empty() -> Iterator[None]:
    """Supply the code of the copied frames.

    Until a generator starts, its frame has no caller, through which a log handler could reach variables.
    """
    yield
