"""Declares `AsyncContext`, the annotation for the context of an async task.

A step or a wait returns a coroutine if the calling task is async, which a type checker cannot see. Import this module
only under TYPE_CHECKING: at run time, `AsyncContext` is `Context`.
"""

# mypy: disable-error-code="assignment, empty-body, no-overload-impl, overload-overlap, override"
# ruff: noqa: ASYNC109 (These timeouts outlast the process.)

from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from typing import Any, Literal, Unpack, overload

from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.worker.handling.child_types import GatherOptions
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import ChildFailed
from orbit_sdk.worker.workflows.step_options import After, Reconcile, Refused


class AsyncStepRunner:
    """Runs steps with the options that were given to `ctx.using`."""

    @overload
    async def step[**P, R](
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    async def step[**P, R](self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...


class AsyncContext(AsyncStepRunner, Context):  # type: ignore[misc]  # The first base replaces `step`.
    """The context of an `async def` task, whose steps and waits must be awaited."""

    def using(
        self,
        *,
        once: bool = False,
        refused: Refused = (),
        atomic: bool | str = False,
        reconcile: Reconcile = None,
        reconcile_after: After = None,
        retry: RetryPolicy | int | None = None,
    ) -> AsyncStepRunner: ...
    async def sleep(self, name: str, duration: float | timedelta) -> None: ...
    async def wait_for(self, name: str, *, timeout: float | timedelta | None = None, default: Any = ...) -> Any: ...
    async def wait_for_any(
        self, names: Iterable[str], *, timeout: float | timedelta | None = None, default: Any = ...
    ) -> Any: ...

    # These are the overloads of `GatherMethod`.
    # fmt: off
    @overload
    async def gather[A, B](
        self, children: tuple[SubmitTask[A], SubmitTask[B]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> tuple[A, B]: ...
    @overload
    async def gather[A, B, C](
        self, children: tuple[SubmitTask[A], SubmitTask[B], SubmitTask[C]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> tuple[A, B, C]: ...
    @overload
    async def gather[A, B, C, D](
        self, children: tuple[SubmitTask[A], SubmitTask[B], SubmitTask[C], SubmitTask[D]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> tuple[A, B, C, D]: ...
    @overload
    async def gather[R](
        self, children: Iterable[SubmitTask[R]],
        *, return_exceptions: Literal[False] = False, **options: Unpack[GatherOptions],
    ) -> list[R]: ...
    @overload
    async def gather[R](
        self, children: Iterable[SubmitTask[R]], *, return_exceptions: bool, **options: Unpack[GatherOptions],
    ) -> list[R | ChildFailed]: ...
    # fmt: on
