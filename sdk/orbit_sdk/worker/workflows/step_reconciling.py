"""Records the reconcile function of a once step with the step's arguments, so that any worker can call it.

Running the task again up to the step would repeat the code before it, and could compute other arguments.
"""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pkgutil import resolve_name
from typing import Any, TypeGuard

from orbit_sdk.contract.limits import RECONCILE_CALL_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode_text
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.values import annotations_of, marked, restored
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.workflows.reconciling import Done, NotDone, accepts, checked_after_ms

_CALL_LEVEL = 5  # How deeply the call is nested in the message `step`: {"items": [{"reconcile": {"call": …}}]}
RULE = "a function at the top level of a module that imports Done or NotDone"


def declaration(
    step: str, function: object, after: object, args: Sequence[object], kwargs: Mapping[str, object]
) -> str:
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
    path = call["function"]
    function = _find(path)
    if not is_reconcile_function(function):
        raise ConfigError(f"on this worker, {path} is not {RULE}")
    bound = signature_of(function).bind(*call["args"], **call["kwargs"])
    annotations = annotations_of(function)
    bound.arguments.update({name: restored(value, annotations[name]) for name, value in bound.arguments.items()})
    return partial(function, *bound.args, **bound.kwargs)


def is_reconcile_function(value: object) -> TypeGuard[Callable[..., object]]:
    # Without this test, a stored name could make a worker call any function of a library.
    while isinstance(value, partial):
        value = value.func
    function = inspect.unwrap(getattr(value, "__func__", value)) if callable(value) else None
    if not inspect.isfunction(function) or function.__module__.partition(".")[0] == "orbit_sdk":
        return False
    module_members = list(function.__globals__.values())
    if any(member is Done or member is NotDone for member in module_members):
        return True
    names_in_code = function.__code__.co_names
    return "Done" in names_in_code or "NotDone" in names_in_code


def _path_of(function: Callable[..., object]) -> str | None:
    # A lambda, a nested function or an instance's method has no path.
    # A spawned process calls the main program `__mp_main__`, but `__main__` works there too.
    module = "__main__" if function.__module__ == "__mp_main__" else function.__module__
    path = f"{module}:{getattr(function, '__qualname__', '')}"
    return path if _find(path) == function else None


def _find(path: str) -> object:
    """Import only from packages that the program already uses, and run no `__main__` script."""
    package, *modules = path.partition(":")[0].split(".")
    if package not in sys.modules or "__main__" in modules:
        return None
    try:
        return resolve_name(path)
    except AttributeError, ValueError:
        return None
