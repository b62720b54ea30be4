"""Defines the options of a step, which come from `ctx.using`.

A once step's reconcile function is recorded with the step's arguments, so that any worker can call it. Running the task
again up to the step would repeat the code before it, and could compute other arguments.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pkgutil import resolve_name
from types import LazyImportType
from typing import Any, TypeGuard, cast, get_args

from orbit_sdk.contract.limits import RECONCILE_CALL_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode_text
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.values import annotations_of, marked, restored
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.internals import lazy_imports
from orbit_sdk.worker.workflows.reconciling import Done, NotDone, accepts, checked_after_ms

StepFunction = Callable[..., object]

_CALL_LEVEL = 5  # How deeply the call is nested in the message `step`: {"items": [{"reconcile": {"call": …}}]}
RULE = "a function at the top level of a module that imports Done or NotDone"

Refused = type[BaseException] | tuple[type[BaseException], ...]
Reconcile = Callable[..., object] | None
After = float | timedelta | None


class StepRunner:
    """Runs steps with the options that were given to `ctx.using`."""

    def __init__(self, run: Callable[..., object]) -> None:
        self._run = run

    def step[**P, R](self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """See `Context.step`. The function receives every argument, even one that has the name of an option."""
        return cast(R, self._run(name, function, *args, **kwargs))


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The options of one step. They are checked only when the step runs, so that an error can name the step."""

    once: bool = False
    refused: object = ()  # the exceptions which mean that a once step had no effect
    atomic: object = False
    reconcile: object = None
    reconcile_after: object = None
    retry: object = None

    def declaration(self, name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the JSON with which any worker can call the step's reconcile function, if it has one."""
        if self.reconcile is None:
            if self.reconcile_after is not None:
                raise ConfigError(f"step {name!r}: reconcile_after needs reconcile")
            return None
        if not self.once:
            raise ConfigError(f"step {name!r}: reconcile needs once=True")
        return declaration(name, self.reconcile, self.reconcile_after, args, kwargs)


def exception_classes(refused: Any) -> tuple[type[BaseException], ...]:
    # An `except` clause would notice an invalid class only after the step has begun.
    if refused is None:
        return ()
    refused = get_args(refused) or refused  # a union such as `KeyError | ValueError`
    if isinstance(refused, tuple | list | set | frozenset):
        return tuple(kind for member in refused for kind in exception_classes(member))
    if not (isinstance(refused, type) and issubclass(refused, BaseException)):
        raise TypeError(f"refused must contain only exception classes, not {refused!r}")
    return (refused,)


def refuse_options(name: str, kwargs: Mapping[str, object]) -> None:
    """Raise ConfigError if `ctx.step` was given an option of `ctx.using`.

    A function with `**kwargs` would accept it as an argument, and run without the expected protection.
    """
    for keyword in ("once", "refused", "atomic", "reconcile", "reconcile_after"):
        if keyword in kwargs:
            advice = f"write using({keyword}=...).step(...) for the option, or using().step(...) for an argument"
            raise ConfigError(f"step {name!r}: step() does not take {keyword}: {advice}")


def not_callable(name: str, given: object) -> TypeError:
    if hasattr(given, "enqueue"):
        kind, hint = "a task", "pass its .enqueue to start it, or use gather([context.child(...)]) to wait for it"
    else:
        kind, hint = type(given).__name__, f"write step({name!r}, function, *args), without calling the function"
    return TypeError(f"step {name!r} needs a function, not {kind}: {hint}")


def declaration(
    step: str, function: object, after: object, args: Sequence[object], kwargs: Mapping[str, object]
) -> str:
    """Check a reconcile function and its arguments, and encode them for `StepOptions.declaration`."""
    if not is_reconcile_function(function) or (path := _path_of(function)) is None:
        raise ConfigError(f"step {step!r}: reconcile must be {RULE}, so that another worker can call it")
    if not accepts(function, args, kwargs):
        raise ConfigError(f"step {step!r}: reconcile must accept the step's arguments")
    try:
        call = encode_text(marked({"function": path, "args": args, "kwargs": kwargs}), level=_CALL_LEVEL)
    except InvalidJson as error:
        raise ConfigError(f"step {step!r}: with reconcile, the arguments must be JSON values: {error}") from None
    if len(call.encode()) > RECONCILE_CALL_BYTES_MAX:
        rule = f"the arguments must fit into {RECONCILE_CALL_BYTES_MAX} bytes of JSON"
        raise ConfigError(f"step {step!r}: with reconcile, {rule}")
    return f'{{"after_ms":{checked_after_ms(after)},"call":{call}}}'


def recorded_call(call: Mapping[str, Any]) -> Callable[[], object]:
    """Rebuild the call of a reconcile function that `declaration` has encoded."""
    path = call["function"]
    function = _find(path)
    if not is_reconcile_function(function):
        raise ConfigError(f"on this worker, {path} is not {RULE}")
    bound = signature_of(function).bind(*call["args"], **call["kwargs"])
    annotations = annotations_of(function)
    bound.arguments.update({name: restored(value, annotations[name]) for name, value in bound.arguments.items()})
    return partial(function, *bound.args, **bound.kwargs)


def is_reconcile_function(value: object) -> TypeGuard[Callable[..., object]]:
    """Whether `value` is a function that refers to `Done` or `NotDone`, or whose module imports one of them.

    These are what a reconcile function returns. Without this test, a stored name could make a worker call any function
    of a library.
    """
    while isinstance(value, partial):
        value = value.func
    function = inspect.unwrap(getattr(value, "__func__", value)) if callable(value) else None
    if not inspect.isfunction(function) or function.__module__.partition(".")[0] == "orbit_sdk":
        return False
    module_members = list(function.__globals__.values())
    if any(member is Done or member is NotDone for member in module_members):
        return True
    if any(type(function.__globals__.get(name)) is LazyImportType for name in ("Done", "NotDone")):
        return True
    names_in_code = function.__code__.co_names
    return "Done" in names_in_code or "NotDone" in names_in_code


def _path_of(function: Callable[..., object]) -> str | None:
    # A spawned process calls the main program `__mp_main__`, but `__main__` works there too.
    module = "__main__" if function.__module__ == "__mp_main__" else function.__module__
    path = f"{module}:{getattr(function, '__qualname__', '')}"
    return path if _find(path) == function else None


def _find(path: str) -> object:
    """Return the object at `module:name`, or None.

    It imports only from packages that the program already uses, and runs no `__main__` script.
    """
    package, *modules = path.partition(":")[0].split(".")
    if not lazy_imports.is_used(package) or "__main__" in modules:
        return None
    try:
        return resolve_name(path)
    except AttributeError, ValueError:
        return None
