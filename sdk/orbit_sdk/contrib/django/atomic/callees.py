"""Finds out what a short function calls, without running it.

It reads bytecode, because a lambda has no reliable source. An instruction that is not listed here, such as a branch, an
assignment or one that a later Python adds, makes the answer unknown.
"""

import builtins
import dis
import inspect
import types
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

UNKNOWN = object()  # a value that only running the function would give
_NULL = object()  # the interpreter's placeholder next to a callee
_LAZY_IMPORT = getattr(types, "LazyImportType", None)  # since Python 3.15
_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST")
_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_CONSTANTS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT")
_COMPUTING = (*_CONSTANTS, "BUILD_", "BINARY_", "FORMAT_", "CONVERT_", "LIST_", "DICT_", "CALL_INTR")
_WITHOUT_VALUE = ("RESUME", "NOP", "EXTENDED_ARG", "COPY_FREE_VARS", "PRECALL", "POP_TOP")


class Attribute(NamedTuple):
    owner: object
    name: str


class Call(NamedTuple):
    """`callee` is an object, an Attribute, an earlier Call or UNKNOWN. `keywords` is None if arguments are unpacked."""

    callee: object
    keywords: tuple[str, ...] | None = None


def calls_in(callback: Callable[..., object]) -> list[Call] | None:
    """Every call that `callback()` makes itself, or None if that is unknown."""
    function = callback.func if isinstance(callback, partial) else callback
    function = function.__func__ if isinstance(function, MethodType) else function
    if not isinstance(function, FunctionType):
        return None
    variables = _variables(function, with_defaults=function is callback)
    stack: list[object] = []
    calls: list[Call] = []
    keywords: tuple[str, ...] = ()
    for step in dis.get_instructions(function):
        name, growth = step.opname, dis.stack_effect(step.opcode, step.arg)
        if name in ("RETURN_VALUE", "RETURN_CONST"):
            return None if function.__code__.co_exceptiontable else calls
        if name.startswith(_LOADS):
            names = step.argval if isinstance(step.argval, tuple) else [step.argval]
            stack += [_NULL] * (growth - len(names)) + [_imported(variables.get(one, UNKNOWN)) for one in names]
        elif name == "PUSH_NULL":
            stack.append(_NULL)
        elif name in ("LOAD_ATTR", "LOAD_METHOD"):
            stack[-1:] = [Attribute(value_of(stack[-1]), step.argval)] * (growth + 1)
        elif name in _CALLS:
            callee = next(one for one in stack[growth - 1 :] if one is not _NULL)
            given = stack[-1] if name == "CALL_KW" else None if name == "CALL_FUNCTION_EX" else keywords
            calls.append(Call(callee, given if isinstance(given, tuple) else None))
            stack[growth - 1 :], keywords = [calls[-1]], ()
        elif name.startswith(_COMPUTING):
            stack[len(stack) + growth - 1 :] = [step.argval if name == "LOAD_CONST" else UNKNOWN]
        elif name == "KW_NAMES":
            keywords = function.__code__.co_consts[step.arg or 0]
        elif name in _WITHOUT_VALUE:
            del stack[len(stack) + growth :]
        else:
            break
    return None


def value_of(found: object) -> object:
    """Look up an Attribute without running a property. Unlike `isinstance`, `type` does not load a lazy object."""
    if type(found) is not Attribute:
        return found
    value = inspect.getattr_static(found.owner, found.name, UNKNOWN)
    if _LAZY_IMPORT and value is UNKNOWN and type(found.owner) is ModuleType and "__getattr__" not in vars(found.owner):
        return _loaded(partial(getattr, found.owner, found.name))  # `lazy import a.b` leaves no placeholder in `a`.
    return _imported(value)


def _imported(value: Any) -> object:
    """The name in a `lazy import` holds a placeholder until its first use."""
    return _loaded(value.resolve) if type(value) is _LAZY_IMPORT else value


def _loaded(load: Callable[[], object]) -> object:
    try:
        return load()
    except Exception:  # The callback raises this again when it runs, and is reported then.
        return UNKNOWN


def _variables(function: FunctionType, *, with_defaults: bool) -> Mapping[str, object]:
    code = function.__code__
    own = dict.fromkeys(code.co_varnames + code.co_freevars, UNKNOWN)
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value.
            own[name] = cell.cell_contents
    if with_defaults:
        own.update(zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False))
    return ChainMap(own, function.__globals__, vars(builtins))
