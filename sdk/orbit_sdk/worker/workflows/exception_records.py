"""Converts an exception to JSON and back, so that the same `except` clause catches it in a later attempt.

Pickle would let stored data run code, and fails for the many exceptions whose constructor builds their message.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Final, TypedDict

from orbit_sdk.encoding.jsoncodec import InvalidJson, decode, encode_text
from orbit_sdk.encoding.values import marked
from orbit_sdk.worker.outcomes import clean_message

VALUE_BYTES_MAX: Final = 4096
_VALUE_LEVEL: Final = 12  # in a `step` message, with room for nested exception groups
_OS_ERROR_FIELDS: Final = ("errno", "strerror", "filename")  # `vars` does not list them
_STAND_IN: Final = "_orbit_stand_in"


class ExceptionRecord(TypedDict):
    classes: list[str]  # the class and its bases
    message: str
    args: list[object]
    attributes: dict[str, object]
    objects: dict[str, dict[str, int]]  # the other attributes, such as a response with its status code
    members: list["ExceptionRecord"]  # of an ExceptionGroup
    is_complete: bool


def record_of(error: Exception) -> ExceptionRecord:
    attributes = dict(vars(error))
    if isinstance(error, OSError):
        attributes |= {name: value for name in _OS_ERROR_FIELDS if (value := getattr(error, name)) is not None}
    kept = {name: value for name, value in attributes.items() if _fits(value)}
    objects = {name: _integers_of(value) for name, value in attributes.items() if name not in kept}
    return ExceptionRecord(
        classes=[_path(kind) for kind in type(error).__mro__ if issubclass(kind, Exception)],
        message=clean_message(error),
        args=[value if _fits(value) else clean_message(value) for value in error.args],
        attributes=kept,
        objects={name: integers for name, integers in objects.items() if integers},
        members=[record_of(one) for one in error.exceptions] if isinstance(error, ExceptionGroup) else [],
        is_complete=all(map(_survives, [*error.args, *attributes.values()])),
    )


def rebuilt(record: ExceptionRecord) -> Exception:
    """An instance of the recorded class, or else of its nearest base class that this process has and can create."""
    loaded = set(_subclasses(Exception))
    for path in record["classes"]:
        if kinds := tuple(kind for kind in loaded if _path(kind) == path):
            with suppress(TypeError):  # Its `__new__` needs arguments, or it cannot be subclassed.
                error = _instance(kinds[0], record)
                is_enough = len(kinds) == 1 and clean_message(error) == record["message"]
                return error if is_enough else _instance(_stand_in(kinds, record["message"]), record)
    return Exception(record["message"])


def is_faithful(error: Exception, record: ExceptionRecord) -> bool:
    """Whether the rebuilt `error` has the class and all the data of the original."""
    return record["is_complete"] and _path(type(error)) == record["classes"][0]


def _instance(kind: type[Exception], record: ExceptionRecord) -> Exception:
    group = (record["args"][0], [rebuilt(one) for one in record["members"]]) if record["members"] else ()
    error = kind.__new__(kind, *group)
    objects = {name: SimpleNamespace(**integers) for name, integers in record["objects"].items()}
    for name, value in {"args": tuple(record["args"]), **record["attributes"], **objects}.items():
        object.__setattr__(error, name, value)  # The class may be a frozen dataclass.
    return error


def _stand_in(kinds: tuple[type[Exception], ...], message: str) -> type[Exception]:
    """A subclass with a fixed message. It has several bases if a function has defined the class several times."""
    names = {"__module__": kinds[0].__module__, "__qualname__": kinds[0].__qualname__}
    return type(kinds[0].__name__, kinds, {**names, "__str__": lambda self: message, _STAND_IN: True})


def _subclasses(kind: type[Exception]) -> Iterator[type[Exception]]:
    if _STAND_IN not in vars(kind):
        yield kind
        for subclass in kind.__subclasses__():
            yield from _subclasses(subclass)


def _path(kind: type) -> str:
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__  # its name in a spawned process
    return f"{module}.{kind.__qualname__}"


def _integers_of(value: object) -> dict[str, int]:
    """Text is left out, because requests and clients hold credentials."""
    members: Mapping[str, object] = getattr(value, "__dict__", {})
    return {name: one for name, one in members.items() if isinstance(one, int) and not name.startswith("_")}


def _fits(value: object) -> bool:
    try:
        return len(encode_text(marked(value), level=_VALUE_LEVEL).encode()) <= VALUE_BYTES_MAX
    except InvalidJson:
        return False


def _survives(value: object) -> bool:
    """Tuples and enum members fit into a record, but come back as other types."""
    return _fits(value) and repr(decode(encode_text(marked(value)))) == repr(value)
