"""Defines the context that a Django task receives with `takes_context=True`."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from asgiref.sync import SyncToAsync, iscoroutinefunction, sync_to_async

from orbit_sdk.contrib.django.compat import TaskContext
from orbit_sdk.contrib.django.defining.tenants import tenant_in
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.workflows.step_options import StepRunner


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTaskContext(TaskContext):  # type: ignore[misc]  # The stubs omit that the base is frozen.
    """Django's `TaskContext`, with every public attribute of the worker's `Context`, such as `progress` and `step`."""

    _context: Context = field(repr=False)

    if not TYPE_CHECKING:  # A type checker would accept every misspelled attribute.

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_"):
                raise AttributeError(name)
            return getattr(self._context, name)

    def __dir__(self) -> list[str]:
        return [*object.__dir__(self), *(name for name in dir(self._context) if not name.startswith("_"))]

    @property
    def tenant(self) -> str | None:
        """The ID of the project's tenant that the task belongs to, as text, or None. See the option CURRENT_TENANT."""
        return tenant_in(self._context.tags)

    def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """See `Context.step`. In an async task, a plain function runs outside the event loop, so it can use the ORM."""
        return self._run_step(self._context.step, name, function, *args, **kwargs)

    def using(self, **options: Any) -> StepRunner:
        """See `Context.using`."""
        return StepRunner(partial(self._run_step, self._context.using(**options).step))

    def _run_step(self, step: Callable[..., Any], name: str, /, *args: Any, **kwargs: Any) -> Any:
        if AttemptState(self._context).steps.place.in_coroutine:
            AttemptState(self._context).adapt_steps(partial(_outside_event_loop, AttemptState(self._context)))
        return step(name, *args, **kwargs)


def _outside_event_loop(state: AttemptState, function: Callable[..., object]) -> Callable[..., object]:
    if isinstance(function, SyncToAsync):
        return partial(_uninterrupted, state, function)
    return function if iscoroutinefunction(function) else partial(_call_in_thread, state, function)


async def _uninterrupted(state: AttemptState, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with state.uninterrupted():  # The thread would go on, and the step's result would be lost.
        return await function(*args, **kwargs)


async def _call_in_thread(state: AttemptState, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    # `function` may be an object with an async `__call__`, which `sync_to_async` refuses unless the lambda hides it.
    result = await _uninterrupted(state, sync_to_async(lambda: function(*args, **kwargs)))
    return await result if inspect.isawaitable(result) else result
