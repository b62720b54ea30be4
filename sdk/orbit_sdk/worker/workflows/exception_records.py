"""Converts an exception to JSON and back, so that the same `except` clause catches it in a later attempt.

Pickle would let stored data run code, and fails for the many exceptions whose constructor builds their message.
"""

import inspect
import sys
from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any, Final, NotRequired, TypedDict

from orbit_sdk.encoding.jsoncodec import InvalidJson, decode, encode_text
from orbit_sdk.encoding.values import marked
from orbit_sdk.worker.outcomes import STEP_CHANGED, Fail, clean_message, leaves_of

VALUE_BYTES_MAX: Final = 4096
_VALUE_LEVEL: Final = 12  # How deeply a value is nested in a `step` message, with room for exception groups.
_OS_ERROR_FIELDS: Final = ("errno", "strerror", "filename")  # `vars` does not list them
_STAND_IN: Final = "_orbit_stand_in"  # marks a class that only has the name of a real exception class
_LACKS_CLASS: Final = "_orbit_lacks_class"  # marks a stand-in that is no subclass of the real class

type _Classes = tuple[type[Exception], ...]


class ExceptionRecord(TypedDict):
    classes: list[str]  # the class and its bases
    message: str
    args: list[object]
    attributes: dict[str, object]
    objects: dict[str, dict[str, int]]  # Other attributes' integer members, such as a response's status code.
    members: list[ExceptionRecord]  # of an exception group
    is_complete: bool  # whether every argument and attribute comes back unchanged
    is_dynamic: NotRequired[bool]  # whether the class cannot be imported by its name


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
        is_dynamic=_is_dynamic(type(error)),
    )


class Copies:
    """Rebuilds the exceptions of one attempt. A search for a class visits every other, so none is repeated in vain."""

    def __init__(self) -> None:
        self._found: dict[str, _Classes] = {}
        self._missing: frozenset[str] = frozenset()  # the classes that did not exist when their copies were made

    def rebuilt(self, record: ExceptionRecord, step: str) -> Exception:
        error = rebuilt(record, step, self._named)
        self._missing |= {_path(type(leaf)) for leaf in leaves_of(error) if lacks_class(leaf)}
        return error

    def _named(self, path: str) -> _Classes:
        if not self._found.get(path):
            self._found[path] = _named(path)
        return self._found[path]

    def has_outdated(self) -> bool:
        return any(map(_loaded, self._missing))


def _named(path: str) -> _Classes:
    return _loaded(path) or _imported(path)


def rebuilt(record: ExceptionRecord, step: str, find: Callable[[str], _Classes] = _named) -> Exception:
    """Return a copy that the same `except` clauses catch, or raise Fail. The class's `__init__` is not called."""
    path, message = record["classes"][0], record["message"]
    is_dynamic = record.get("is_dynamic", "<locals>" in path)
    kinds = _loaded(path) if is_dynamic else find(path)
    try:
        if kinds:
            error = _instance(kinds[0], record, step)
            if len(kinds) == 1 and clean_message(error) == message:
                return error
            # Either `__str__` needs data that was not recorded, or several classes have this name.
            return _instance(_stand_in(kinds, kinds[0].__module__, kinds[0].__qualname__, message), record, step)
        if is_dynamic:
            # Only code that has created the class can name it in a clause. `Copies` notices if that happens later.
            bases = next(found for base in record["classes"][1:] if (found := _named(base)))
            module, _, name = path.rpartition(".")
            return _instance(_stand_in(bases, module, name, message, lacks_class=True), record, step)
    except TypeError as error:
        raise _cannot_rebuild(path, step, f"cannot be rebuilt ({error})") from error
    raise _cannot_rebuild(path, step, "cannot be imported")


def _cannot_rebuild(path: str, step: str, problem: str) -> Fail:
    advice = "keep that class under its name, or catch the exception inside the step's function"
    return Fail(STEP_CHANGED, f"an earlier attempt caught {path} from step {step!r}, which {problem}: {advice}")


def lacks_class(error: BaseException) -> bool:
    """Whether the copy, or one in its group, stands for a class that this process has not created."""
    return any(vars(type(leaf)).get(_LACKS_CLASS) for leaf in leaves_of(error))


def _loaded(path: str) -> _Classes:
    found = []
    unvisited = [Exception]
    while unvisited:
        kind = unvisited.pop()
        unvisited += reversed(kind.__subclasses__())
        if path.endswith(kind.__qualname__) and _path(kind) == path and not hasattr(kind, _STAND_IN):
            found.append(kind)
    return tuple(dict.fromkeys(found))


def _imported(path: str) -> _Classes:
    """Import a class. With `lazy import`, an `except` clause can name one that is not loaded yet."""
    if "__main__" in path.split("."):  # Importing such a module would run a program.
        return ()
    try:
        kind = resolve_name(path)
    except ImportError, AttributeError, ValueError:
        return ()
    return (kind,) if isinstance(kind, type) and issubclass(kind, Exception) else ()


def _is_dynamic(kind: type) -> bool:
    """Whether the class has no name in its module, because a function has created it."""
    found: object = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is not kind


def is_faithful(error: Exception, record: ExceptionRecord) -> bool:
    """Whether the rebuilt `error` has the original's class, arguments and attributes."""
    return record["is_complete"] and not lacks_class(error)


def _instance(kind: type[Exception], record: ExceptionRecord, step: str) -> Exception:
    if record["members"]:
        group_message = record["args"][0]
        members = [rebuilt(member, step) for member in record["members"]]
        error = kind.__new__(kind, group_message, members)
    elif hasattr(kind, "from_exception_data"):  # pydantic's ValidationError has no other constructor.
        error = kind.from_exception_data(kind.__name__, [])
    else:
        # A `__new__` that is written in Python may need arguments, so it is passed over.
        create: Any = next(base.__new__ for base in kind.__mro__ if not inspect.isfunction(base.__new__))
        error = create(kind)
    objects = {name: SimpleNamespace(**integers) for name, integers in record["objects"].items()}
    attributes = {"args": tuple(record["args"]), **record["attributes"], **objects}
    for name, value in attributes.items():
        object.__setattr__(error, name, value)  # The class may be a frozen dataclass.
    return error


def _stand_in(
    kinds: tuple[type[Exception], ...], module: str, name: str, message: str, *, lacks_class: bool = False
) -> type[Exception]:
    """Create a subclass of all `kinds`, with this name and a fixed message.

    Several classes have the same name if a function defines one each time that it is called.
    """
    names = {"__module__": module, "__qualname__": name, _STAND_IN: True, _LACKS_CLASS: lacks_class}
    return type(name.rpartition(".")[2], kinds, {**names, "__str__": lambda self: message})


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
