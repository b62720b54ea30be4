"""Tells a type checker what `App.task` returns. At run time, every task is a plain `AppTask`.

`AppTask[P, R]` has the arguments of `delay` and the result of `get`. A direct call of the function differs if
the function is async or takes a context, and the subclasses describe these cases.
"""

# mypy: disable-error-code="empty-body, overload-overlap, override"

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Never, ParamSpec, Protocol, TypeVar, overload

from orbit_sdk.app.tasks import AppTask

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
C = TypeVar("C")  # the type of the parameter that receives the context
C_contra = TypeVar("C_contra", contravariant=True)


class AsyncTask(AppTask[P, R]):
    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...


# A function that takes only `*args, **kwargs` also matches `TakesCtx`. `ctx` has a default so that such a function can
# still be called without one.
class ContextTask[C, **P, R](AppTask[P, R]):
    def __call__(self, ctx: C = ..., *args: P.args, **kwargs: P.kwargs) -> R: ...


class AsyncContextTask[C, **P, R](AppTask[P, R]):
    async def __call__(self, ctx: C = ..., *args: P.args, **kwargs: P.kwargs) -> R: ...


class TakesCtx(Protocol[C_contra, P, R_co]):
    """A function whose first parameter is named `ctx`."""

    def __call__(self, ctx: C_contra, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


class Decorator(Protocol):
    """What `App.task(…)` returns without `takes_context`.

    The first overload that matches is used. A function that returns Any or NoReturn would match the overload with
    Coroutine, and be taken for an async one. The overloads with Never come earlier, and catch such a function.
    """

    @overload
    def __call__(self, function: TakesCtx[C, P, Never], /) -> ContextTask[C, P, Any]: ...
    @overload
    def __call__(self, function: TakesCtx[C, P, Coroutine[Any, Any, R]], /) -> AsyncContextTask[C, P, R]: ...
    @overload
    def __call__(self, function: TakesCtx[C, P, R], /) -> ContextTask[C, P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Never], /) -> AppTask[P, Any]: ...
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> AppTask[P, R]: ...


class ContextDecorator(Protocol):
    """What `App.task(takes_context=True)` returns."""

    @overload
    def __call__(self, function: Callable[Concatenate[C, P], Never], /) -> ContextTask[C, P, Any]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[C, P], Coroutine[Any, Any, R]], /
    ) -> AsyncContextTask[C, P, R]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> ContextTask[C, P, R]: ...
