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
_VALUE_LEVEL: Final = 12  # How deeply a value is nested in a `step` message, with room for exception groups.
_OS_ERROR_FIELDS: Final = ("errno", "strerror", "filename")  # `vars` does not list them
_STAND_IN: Final = "_orbit_stand_in"  # marks a class that only has the name of a real exception class


class ExceptionRecord(TypedDict):
    classes: list[str]  # the class and its bases
    message: str
    args: list[object]
    attributes: dict[str, object]
    objects: dict[str, dict[str, int]]  # Other attributes' integer members, such as a response's status code.
    members: list[ExceptionRecord]  # of an exception group
    is_complete: bool  # whether every argument and attribute comes back unchanged


def record_of(error: Exception) -> ExceptionRecord:
    attributes = dict(vars(error))
    if isinstance(error, OSError):
        for name in _OS_ERROR_FIELDS:
            value = getattr(error, name)
            if value is not None:
                attributes[name] = value
    json_attributes = {name: value for name, value in attributes.items() if _fits(value)}
    objects = {name: _integers_of(value) for name, value in attributes.items() if name not in json_attributes}
    return ExceptionRecord(
        classes=[_path(kind) for kind in type(error).__mro__ if issubclass(kind, Exception)],
        message=clean_message(error),
        args=[value if _fits(value) else clean_message(value) for value in error.args],
        attributes=json_attributes,
        objects={name: integers for name, integers in objects.items() if integers},
        members=[record_of(member) for member in error.exceptions] if isinstance(error, ExceptionGroup) else [],
        is_complete=all(map(_comes_back_unchanged, [*error.args, *attributes.values()])),
    )


def rebuilt(record: ExceptionRecord) -> Exception:
    """Use the recorded class, or the nearest base that can be instantiated. Nothing is imported or initialized."""
    loaded = set(_subclasses(Exception))
    for path in record["classes"]:
        kinds = tuple(kind for kind in loaded if _path(kind) == path)
        if not kinds:
            continue
        with suppress(TypeError):  # Its `__new__` needs arguments, or it cannot be subclassed.
            error = _instance(kinds[0], record)
            if len(kinds) == 1 and clean_message(error) == record["message"]:
                return error
            # Either `__str__` needs data that was not recorded, or several classes have this name.
            return _instance(_stand_in(kinds, record["message"]), record)
    return Exception(record["message"])


def is_faithful(error: Exception, record: ExceptionRecord) -> bool:
    """Whether the rebuilt `error` has the original's class, arguments and attributes."""
    return record["is_complete"] and _path(type(error)) == record["classes"][0]


def _instance(kind: type[Exception], record: ExceptionRecord) -> Exception:
    if record["members"]:
        group_message = record["args"][0]
        members = [rebuilt(member) for member in record["members"]]
        error = kind.__new__(kind, group_message, members)
    else:
        error = kind.__new__(kind)
    objects = {name: SimpleNamespace(**integers) for name, integers in record["objects"].items()}
    attributes = {"args": tuple(record["args"]), **record["attributes"], **objects}
    for name, value in attributes.items():
        object.__setattr__(error, name, value)  # The class may be a frozen dataclass.
    return error


def _stand_in(kinds: tuple[type[Exception], ...], message: str) -> type[Exception]:
    """Create a subclass of all `kinds`, with their name and a fixed message.

    Several classes have the same name if a function defines one each time that it is called.
    """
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
    # Text is left out, because requests and clients have credentials.
    members: Mapping[str, object] = getattr(value, "__dict__", {})
    return {name: member for name, member in members.items() if isinstance(member, int) and not name.startswith("_")}


def _fits(value: object) -> bool:
    try:
        return len(encode_text(marked(value), level=_VALUE_LEVEL).encode()) <= VALUE_BYTES_MAX
    except InvalidJson:
        return False


def _comes_back_unchanged(value: object) -> bool:
    # Tuples and enum members fit, but come back as other types.
    return _fits(value) and repr(decode(encode_text(marked(value)))) == repr(value)
