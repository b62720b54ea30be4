"""Defines the options of a step, which come from `ctx.using`. `ctx.step` takes only `once` and `refused`."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ParamSpec, get_args

from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.workflows.step_reconciling import declaration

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
    """The options are checked only when a step uses them, so that an error can name it."""

    once: bool
    refused: object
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
    """Raise ConfigError if a keyword of `ctx.step` names an option that only `ctx.using` takes.

    A function with `**kwargs` would accept an option of `ctx.using`, and run without the expected protection.
    """
    for keyword in ("atomic", "reconcile", "reconcile_after"):
        if keyword in kwargs:
            advice = f"write using({keyword}=...).step(...) for the option, or using().step(...) for an argument"
            raise ConfigError(f"step {name!r}: step() does not take {keyword}: {advice}")


def not_callable(name: str, given: object) -> TypeError:
    if hasattr(given, "enqueue"):
        kind, hint = "a task", "pass its .enqueue to start it, or use gather([context.child(...)]) to wait for it"
    else:
        kind, hint = type(given).__name__, f"write step({name!r}, function, *args), without calling the function"
    return TypeError(f"step {name!r} needs a function, not {kind}: {hint}")
