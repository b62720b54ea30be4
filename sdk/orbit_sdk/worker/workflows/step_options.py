"""Defines the options of a step, which come from `ctx.using` or from the keyword arguments of `ctx.step`."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from inspect import Parameter
from typing import Any, ParamSpec, get_args

from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.workflows.step_reconciling import declaration, is_reconcile_function

P = ParamSpec("P")
StepFunction = Callable[..., object]


class StepRunner:
    """Runs steps with the options that were given to `ctx.using`."""

    def __init__(self, run: Callable[..., object]) -> None:
        self._run = run

    def step(self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """See `Context.step`. The function receives every argument, even one that has the name of an option."""
        return self._run(name, function, *args, **kwargs)


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The options of one step, as `Context.using` documents them.

    The values are checked only when a step uses them, so that an error can name the step.
    """

    once: bool  # The step is not repeated if it is interrupted. The task becomes UNKNOWN instead.
    refused: object  # The exception classes which show that a step with `once` has had no effect.
    atomic: object  # True or a database's alias, to run the step in a transaction.
    reconcile: object  # The function that finds out whether an interrupted step took effect.
    reconcile_after: object  # The time after the interruption from which Orbit trusts the answer NotDone.
    retry: object = None  # The step's own retry policy.

    def declaration(self, name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the JSON with which any worker can call the step's reconcile function, or None. Raises ConfigError."""
        if self.reconcile is None:
            if self.reconcile_after is not None:
                raise ConfigError(f"step {name!r}: reconcile_after needs reconcile")
            return None
        if not self.once:
            raise ConfigError(f"step {name!r}: reconcile needs once=True")
        return declaration(name, self.reconcile, self.reconcile_after, args, kwargs)


def exception_classes(refused: Any) -> tuple[type[BaseException], ...]:
    """Flatten the option `refused` into a tuple of exception classes. Raises TypeError.

    An `except` clause would notice a wrong value only after the step has begun.
    """
    if refused is None:
        return ()
    refused = get_args(refused) or refused  # a union such as `KeyError | ValueError`
    if isinstance(refused, tuple | list | set | frozenset):
        return tuple(kind for member in refused for kind in exception_classes(member))
    if not (isinstance(refused, type) and issubclass(refused, BaseException)):
        raise TypeError(f"refused must contain only exception classes, not {refused!r}")
    return (refused,)


def take_options(
    name: str,
    function: StepFunction,
    kwargs: dict[str, object],
    warn: Callable[[str], None],
    *,
    once: bool,
    refused: object,
) -> StepOptions:
    """Return the step's options, and leave in `kwargs` what its function receives.

    The keywords `atomic`, `reconcile` and `reconcile_after` can be meant for the step or for its function:

    - Each is an option if the function cannot receive it.
    - `atomic` is also an option if it selects a database, only `**kwargs` would receive it, and `once` is not set.
    - `reconcile` and `reconcile_after` are also options if the value of `reconcile` is a reconcile function.

    If a keyword looks like an option but is passed on as an argument, the task's log gets a warning.
    """
    atomic = _take_atomic(function, kwargs, once=once)
    reconcile, reconcile_after = _take_reconcile(function, kwargs)
    for keyword, option in (("atomic", atomic), ("reconcile", reconcile)):
        value = kwargs.get(keyword)
        looks_like_option = value is True or isinstance(value, str) or callable(value)
        if not option and looks_like_option:
            warn(
                f"The step {name!r} runs without the option {keyword}, because its function receives that keyword. "
                f"Write using({keyword}=...).step(...) for the option, or using().step(...) for an argument."
            )
    return StepOptions(once, refused, atomic, reconcile, reconcile_after)


def _take_atomic(function: StepFunction, kwargs: dict[str, object], *, once: bool) -> object:
    """Return the option `atomic`, or False. Remove it from `kwargs` if the function cannot receive it."""
    if "atomic" not in kwargs:
        return False
    parameter = _parameter_for(function, "atomic")
    if parameter is None:
        return kwargs.pop("atomic")
    # A function that names the parameter wants the keyword for itself. With only `**kwargs`, the caller may mean the
    # option, which a database's alias or True suggests. The function may still read the keyword, so it is not removed.
    is_option = parameter.kind is Parameter.VAR_KEYWORD and not once and _selects_database(kwargs["atomic"])
    return kwargs["atomic"] if is_option else False


def _selects_database(value: object) -> bool:
    """Whether the value is a valid option `atomic` in this process: True or the alias of a Django database."""
    if "django.conf" not in sys.modules:
        return False
    settings = sys.modules["django.conf"].settings
    if not settings.configured:
        return False
    return value is True or (isinstance(value, str) and value in settings.DATABASES)


def _take_reconcile(function: StepFunction, kwargs: dict[str, object]) -> tuple[object, object]:
    """Remove the options `reconcile` and `reconcile_after` from `kwargs`, and return them. A missing one is None."""
    has_reconcile_function = is_reconcile_function(kwargs.get("reconcile"))

    def take(keyword: str) -> object:
        if keyword not in kwargs:
            return None
        is_option = has_reconcile_function or _parameter_for(function, keyword) is None
        return kwargs.pop(keyword) if is_option else None

    return take("reconcile"), take("reconcile_after")


def _parameter_for(function: StepFunction, keyword: str) -> Parameter | None:
    """Return the parameter that would receive this keyword argument, or None."""
    try:
        parameters = signature_of(function).parameters.values()
    except (TypeError, ValueError):  # Some built-in functions, such as `dict`, have no signature.
        # They are assumed to accept any keyword.
        return Parameter("kwargs", Parameter.VAR_KEYWORD)
    for parameter in parameters:
        is_named = parameter.name == keyword and parameter.kind in (
            parameter.POSITIONAL_OR_KEYWORD,
            parameter.KEYWORD_ONLY,
        )
        if is_named or parameter.kind is parameter.VAR_KEYWORD:
            return parameter
    return None
