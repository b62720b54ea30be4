"""Finds out what a short function, such as `lambda: send_mail.enqueue(order.id)`, calls without running it.

A lambda has no reliable source, so this follows its bytecode on a model of the interpreter's stack. An instruction that
is not listed here, such as a branch, makes the answer unknown.
"""

import builtins
import dis
import inspect
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import FunctionType, LazyImportType, MethodType, ModuleType
from typing import Any, NamedTuple

UNKNOWN = object()  # a value that only running the function would give
_NULL = object()  # the NULL that the interpreter pushes next to a callee
# These are names of instructions. Those in _LOADS and _COMPUTING are prefixes.
_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST")
_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_CONSTANTS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT")
_COMPUTING = (*_CONSTANTS, "BUILD_", "BINARY_", "FORMAT_", "CONVERT_", "LIST_", "DICT_", "CALL_INTR")
_WITHOUT_VALUE = ("RESUME", "NOP", "EXTENDED_ARG", "COPY_FREE_VARS", "POP_TOP")


class Attribute(NamedTuple):
    """The expression `owner.name`, which has not been evaluated."""

    owner: object
    name: str


class Call(NamedTuple):
    """A call that the function makes.

    `callee` is an object, an Attribute, an earlier Call or UNKNOWN. `keywords` is None if arguments are unpacked.
    """

    callee: object
    keywords: tuple[str, ...] | None = None


def calls_in(callback: Callable[..., object]) -> list[Call] | None:
    """Return every call that `callback()` makes itself, or None if that is unknown."""
    function = callback.func if isinstance(callback, partial) else callback
    if isinstance(function, MethodType):
        function = function.__func__
    if not isinstance(function, FunctionType):
        return None
    # A partial or a bound method passes arguments, which replace the defaults.
    variables = _variables(function, with_defaults=function is callback)
    stack: list[object] = []
    calls: list[Call] = []
    for instruction in dis.get_instructions(function):
        name = instruction.opname
        growth = dis.stack_effect(instruction.opcode, instruction.arg)
        if name == "RETURN_VALUE":
            has_exception_handlers = bool(function.__code__.co_exceptiontable)
            return None if has_exception_handlers else calls  # An `except` block could make further calls.
        if name.startswith(_LOADS):
            # One instruction can load two variables, or a NULL and a variable.
            loaded = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
            stack += [_NULL] * (growth - len(loaded))
            stack += [_imported(variables.get(variable, UNKNOWN)) for variable in loaded]
        elif name == "PUSH_NULL":
            stack.append(_NULL)
        elif name == "LOAD_ATTR":
            attribute = Attribute(value_of(stack[-1]), instruction.argval)
            stack[-1:] = [attribute] * (growth + 1)  # A method takes two places.
        elif name in _CALLS:
            operand_count = 1 - growth  # A call replaces its operands with one result.
            operands = stack[-operand_count:]
            callee = next(operand for operand in operands if operand is not _NULL)
            call = Call(callee, _keywords_of_call(name, stack))
            calls.append(call)
            stack[-operand_count:] = [call]
        elif name.startswith(_COMPUTING):  # It replaces its operands with one value.
            value = instruction.argval if name == "LOAD_CONST" else UNKNOWN
            operand_count = 1 - growth
            stack[len(stack) - operand_count :] = [value]
        elif name in _WITHOUT_VALUE:
            del stack[len(stack) + growth :]
        else:
            return None
    return None


def _keywords_of_call(opname: str, stack: list[object]) -> tuple[str, ...] | None:
    if opname == "CALL_FUNCTION_EX":  # It unpacks its arguments.
        return None
    names = stack[-1] if opname == "CALL_KW" else ()
    return names if isinstance(names, tuple) else None


def value_of(found: object) -> object:
    """Return the value of an Attribute without running a property. Anything else is returned as it is."""
    if type(found) is not Attribute:  # Unlike `isinstance`, `type` does not load a lazy object.
        return found
    value = inspect.getattr_static(found.owner, found.name, UNKNOWN)
    # After `lazy import a.b`, only `getattr` finds `b`. Without a `__getattr__`, it runs nothing but the import.
    if value is UNKNOWN and type(found.owner) is ModuleType and "__getattr__" not in vars(found.owner):
        return _loaded(partial(getattr, found.owner, found.name))
    return _imported(value)


def _imported(value: Any) -> object:
    """Until its first use, a `lazy import` is a placeholder."""
    return _loaded(value.resolve) if type(value) is LazyImportType else value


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
        parameters = code.co_varnames[: code.co_argcount]
        defaults = function.__defaults__ or ()
        own.update(zip(reversed(parameters), reversed(defaults), strict=False))  # The last parameters have them.
    return ChainMap(own, function.__globals__, vars(builtins))
