"""Defines the options of a step, and the object that `ctx.using` returns."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ParamSpec, get_args

from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.handling.step_reconciling import declaration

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
    """See `Context.using`. The values are checked when a step uses them, so that an error can name the step."""

    once: bool
    refused: object
    atomic: object
    reconcile: object
    reconcile_after: object

    def declaration(self, name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """What Orbit stores in order to ask about the step, if it has a reconcile function. Raises ConfigError."""
        if self.reconcile is None:
            if self.reconcile_after is not None:
                raise ConfigError(f"step {name!r}: reconcile_after needs reconcile")
            return None
        if not self.once:
            raise ConfigError(f"step {name!r}: reconcile needs once=True")
        return declaration(name, self.reconcile, self.reconcile_after, args, kwargs)


def exception_classes(refused: Any) -> tuple[type[BaseException], ...]:
    """`except` would notice a wrong value only after the step has begun."""
    if refused is None:
        return ()
    refused = get_args(refused) or refused  # a union such as `KeyError | ValueError`
    if isinstance(refused, tuple | list | set | frozenset):
        return tuple(one for member in refused for one in exception_classes(member))
    if not (isinstance(refused, type) and issubclass(refused, BaseException)):
        raise TypeError(f"refused must contain only exception classes, not {refused!r}")
    return (refused,)
