"""Separates the options of `ctx.step` from the keyword arguments of the step's function.

A function that accepts a keyword with the name of an option receives it, unless the value is a reconcile function.
"""

from collections.abc import Callable, Sequence
from inspect import Parameter

from orbit_sdk.errors import ConfigError
from orbit_sdk.signatures import signature_of
from orbit_sdk.worker.handling.step_reconciling import RULE, declaration, is_reconcile_function

StepFunction = Callable[..., object]


def take_reconcile(
    name: str,
    function: StepFunction,
    args: Sequence[object],
    kwargs: dict[str, object],
    warn: Callable[[str], None],
    *,
    once: bool,
) -> str | None:
    """Remove the options `reconcile` and `reconcile_after`, and return the step's declaration. Raises ConfigError."""
    is_declared = is_reconcile_function(kwargs.get("reconcile"))
    reconcile, after = (
        kwargs.pop(option) if option in kwargs and (is_declared or _parameter_for(function, option) is None) else None
        for option in ("reconcile", "reconcile_after")
    )
    if once and callable(kwargs.get("reconcile")):
        warn(f"The function of step {name!r} receives reconcile= itself. A reconcile function must be {RULE}.")
    if reconcile is None:
        if after is not None:
            raise ConfigError(f"step {name!r}: reconcile_after needs reconcile")
        return None
    if not once:
        raise ConfigError(f"step {name!r}: reconcile needs once=True")
    return declaration(name, reconcile, after, args, kwargs)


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
