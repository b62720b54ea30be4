"""Separates the options of `ctx.step` from the keyword arguments of the step's function.

A function may have a parameter with the name of an option. It keeps receiving that argument.
"""

from collections.abc import Callable
from inspect import Parameter

from orbit_sdk.signatures import signature_of

StepFunction = Callable[..., object]


def take_atomic(name: str, function: StepFunction, kwargs: dict[str, object], warn: Callable[[str], None]) -> object:
    """Remove and return the option `atomic`. False if there is none."""
    if "atomic" not in kwargs:
        return False
    parameter = _parameter_for(function, "atomic")
    if parameter is None:
        return kwargs.pop("atomic")
    if parameter.kind is Parameter.VAR_KEYWORD and kwargs["atomic"]:
        warn(
            f"The step {name!r} is not atomic: its function takes **{parameter.name}, so it receives atomic= itself. "
            "For an atomic step, use a function with named parameters."
        )
    return False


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
