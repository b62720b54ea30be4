"""Finds a decorator that stands above the one that registers a function. A worker would run the function without it.

Tasks need this check only if they have a schedule. Otherwise, the missing `enqueue` or `delay` shows the mistake.
"""

import inspect
import sys
from collections.abc import Callable

from orbit_sdk.errors import ConfigError


def refuse_outer_decorator(function: Callable[..., object], registrar: str, task: object = None) -> None:
    """Raise ConfigError if the function's name now belongs to a wrapper. `task` is what `registrar` returned for it."""
    if not inspect.isfunction(function):
        return
    members = getattr(sys.modules.get(function.__module__), "__dict__", {}).copy()
    outer = members.get(function.__qualname__)
    # After `name = task(function)`, the program has both, and can wrap the function for its own calls.
    if task is not None and any(member is task for member in members.values()):
        return
    if _is_wrapper(outer, function, task):
        raise ConfigError(
            f"{function.__module__}.{function.__qualname__} has a decorator above {registrar}, and a worker would run "
            f"it without that decorator. Move that decorator below {registrar}"
        )


def _is_wrapper(outer: object, function: Callable[..., object], task: object) -> bool:
    if not callable(outer) or _leads_to(function, outer):
        return False
    if _leads_to(outer, function) or (task is not None and _leads_to(outer, task)):
        return True
    # A wrapper without `functools.wraps` has a name of its own. A later definition of the function has the same one.
    return type(outer) is not type(task) and getattr(outer, "__qualname__", None) != function.__qualname__


def _leads_to(wrapper: Callable[..., object], inner: object) -> bool:
    return inspect.unwrap(wrapper, stop=lambda layer: layer is inner) is inner
