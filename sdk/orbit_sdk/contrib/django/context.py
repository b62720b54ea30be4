"""Defines the context that a Django task receives with `takes_context=True`."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from asgiref.sync import iscoroutinefunction, sync_to_async

from orbit_sdk.contrib.django.compat import TaskContext
from orbit_sdk.worker.handling.context import Context


@dataclass(frozen=True, slots=True, kw_only=True)
class OrbitTaskContext(TaskContext):
    """Django's `TaskContext`, with every public attribute of the worker's `Context`, such as `progress` and `step`."""

    _context: Context = field(repr=False)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._context, name)

    def __dir__(self) -> list[str]:
        return [*object.__dir__(self), *(name for name in dir(self._context) if not name.startswith("_"))]

    def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """See `Context.step`. In an async task, a plain function runs outside the event loop, so it can use the ORM."""
        if self._context._require_steps().in_coroutine and not iscoroutinefunction(function):
            function = partial(_call_in_thread, function)
        return self._context.step(name, function, *args, **kwargs)


async def _call_in_thread(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = await sync_to_async(lambda: function(*args, **kwargs))()
    return await result if inspect.isawaitable(result) else result
