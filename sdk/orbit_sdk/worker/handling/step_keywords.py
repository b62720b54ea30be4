"""Finds the options among the keyword arguments of `ctx.step`, where they mix with those of the step's function.

A keyword that the function cannot receive is an option. One that its `**kwargs` would receive is an option if it can
mean one. Whenever a keyword that might ask for protection only reaches the function, the task's log says so.
"""

import sys
from collections.abc import Callable
from inspect import Parameter

from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.worker.handling.step_options import StepFunction, StepOptions
from orbit_sdk.worker.handling.step_reconciling import is_reconcile_function


def take_options(
    name: str,
    function: StepFunction,
    kwargs: dict[str, object],
    warn: Callable[[str], None],
    *,
    once: bool,
    refused: object,
) -> StepOptions:
    """Return the step's options, and leave in `kwargs` what its function receives."""
    atomic = _take_atomic(function, kwargs, once=once)
    reconcile, reconcile_after = _take_reconcile(function, kwargs)
    for keyword, option in (("atomic", atomic), ("reconcile", reconcile)):
        value = kwargs.get(keyword)
        if not option and (value is True or isinstance(value, str) or callable(value)):
            warn(
                f"The step {name!r} runs without the option {keyword}, because its function receives that keyword. "
                f"Write using({keyword}=...).step(...) for the option, or using().step(...) for an argument."
            )
    return StepOptions(once, refused, atomic, reconcile, reconcile_after)


def _take_atomic(function: StepFunction, kwargs: dict[str, object], *, once: bool) -> object:
    if "atomic" not in kwargs:
        return False
    parameter = _parameter_for(function, "atomic")
    if parameter is None:
        return kwargs.pop("atomic")
    # The function may depend on the keyword, so it receives it in an atomic step too.
    is_option = parameter.kind is Parameter.VAR_KEYWORD and not once and _selects_database(kwargs["atomic"])
    return kwargs["atomic"] if is_option else False


def _selects_database(value: object) -> bool:
    if "django.conf" not in sys.modules or not (settings := sys.modules["django.conf"].settings).configured:
        return False
    return value is True or (isinstance(value, str) and value in settings.DATABASES)


def _take_reconcile(function: StepFunction, kwargs: dict[str, object]) -> list[object]:
    """The values of `reconcile` and `reconcile_after`."""
    is_option = is_reconcile_function(kwargs.get("reconcile"))
    return [
        kwargs.pop(option) if option in kwargs and (is_option or _parameter_for(function, option) is None) else None
        for option in ("reconcile", "reconcile_after")
    ]


def _parameter_for(function: StepFunction, keyword: str) -> Parameter | None:
    """The parameter that would receive this keyword argument."""
    try:
        parameters = signature_of(function).parameters.values()
    except (TypeError, ValueError):  # Some built-in functions, such as `dict`, have no signature.
        return Parameter("kwargs", Parameter.VAR_KEYWORD)
    for one in parameters:
        is_named = one.name == keyword and one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)
        if is_named or one.kind is one.VAR_KEYWORD:
            return one
    return None
