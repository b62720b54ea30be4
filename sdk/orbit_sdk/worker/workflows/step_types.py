"""Lets a type checker compare the arguments of `ctx.step` with the parameters of the step's function.

Typing allows no keyword after `*args: P.args`, so each number of positional arguments has an overload. No value fits
the parameter `_`, so a surplus argument is not mistaken for `once`.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Concatenate, Never, ParamSpec, Protocol, TypeVar, TypeVarTuple, cast, overload

P = ParamSpec("P")
Ts = TypeVarTuple("Ts")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")

# The callable only makes mypy infer A from the step's function first, so that a literal can match a TypedDict.
type Arg[A] = A | Callable[[A], Never]
Refused = type[BaseException] | tuple[type[BaseException], ...]
Reconcile = Callable[..., object] | None
After = float | timedelta | None


class StepMethod(Protocol):
    """Runs a function as a durable step. The result is Any: it is a coroutine if the calling task is async."""

    # fmt: off
    @overload
    def __call__(self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @overload
    def __call__(
        self, name: str, function: Callable[[*Ts], object], /, *args: *Ts,
        once: bool = ..., refused: Refused = ...,
    ) -> Any: ...
    @overload
    def __call__(
        self, name: str, function: Callable[P, object], _: Never = ..., /,
        once: bool = ..., refused: Refused = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> Any: ...
    @overload
    def __call__(
        self, name: str, function: Callable[Concatenate[A, P], object], a: Arg[A], _: Never = ..., /,
        once: bool = ..., refused: Refused = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> Any: ...
    @overload
    def __call__(
        self, name: str, function: Callable[Concatenate[A, B, P], object],
        a: Arg[A], b: Arg[B], _: Never = ..., /,
        once: bool = ..., refused: Refused = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> Any: ...
    @overload
    def __call__(
        self, name: str, function: Callable[Concatenate[A, B, C, P], object],
        a: Arg[A], b: Arg[B], c: Arg[C], _: Never = ..., /,
        once: bool = ..., refused: Refused = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> Any: ...
    @overload
    def __call__(
        self, name: str, function: Callable[Concatenate[A, B, C, D, P], object],
        a: Arg[A], b: Arg[B], c: Arg[C], d: Arg[D], _: Never = ..., /,
        once: bool = ..., refused: Refused = ..., *args: P.args, **kwargs: P.kwargs,
    ) -> Any: ...

    # With an option and five or more positional arguments, the arguments are not checked.
    @overload
    def __call__(  # type: ignore[overload-cannot-match]  # It matches if the function lacks the keyword.
        self, name: str, function: Callable[..., object], a: object, b: object, c: object, d: object, e: object, /,
        *args: object, once: bool, **kwargs: object,
    ) -> Any: ...
    # fmt: on


def step_method(method: Callable[..., object]) -> StepMethod:
    return cast(StepMethod, method)
