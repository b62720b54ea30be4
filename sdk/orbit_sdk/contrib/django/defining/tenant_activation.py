"""Activates a task's tenant for code that runs outside the task's middleware, such as a signal's receivers.

A project activates its tenant in one item of `MIDDLEWARE`. Only that item is entered here, because the others time or
report attempts. The first activation in a process finds it, by entering each item until `CURRENT_TENANT` returns the
tenant.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

from orbit_sdk.contrib.django.defining import tenants
from orbit_sdk.models import attempt_scope
from orbit_sdk.tasks.execution import Middleware, load_middleware

Activation = Callable[[], AbstractContextManager[None]]

_of_attempt: ContextVar[Activation] = ContextVar("orbit_tenant_activation", default=nullcontext)
_positions: dict[str, int] = {}  # of the item that activates tenants, by the text of MIDDLEWARE


class _NeedsAttempt(AttributeError):
    """A middleware has read a part of the context that is not available."""


class _TenantContext:
    """The context that the middleware gets. It has `tenant`, and the attributes of `attempt` if there is one."""

    def __init__(self, tenant: str, attempt: Any = None) -> None:
        self.tenant = tenant
        self._attempt = attempt
        if attempt is not None:  # A middleware may change the arguments, which must not affect the attempt.
            self.args, self.kwargs = list(attempt.args), dict(attempt.kwargs)

    def __getattr__(self, name: str) -> Any:
        if self._attempt is None or not hasattr(self._attempt, name):
            raise _NeedsAttempt(f"context.{name} is not available here")
        return getattr(self._attempt, name)


@contextmanager
def activated(settings: Mapping[str, Any], tenant: str | None, attempt: object = None) -> Iterator[None]:
    """Run the block with the tenant. `settings` are the backend's OPTIONS, and `attempt` is a task's context.

    The middleware does not see the block's exceptions. If no middleware activates the tenant, the tasks that the block
    enqueues still get it.
    """
    if tenant is None or tenants.tenant_function(settings) is None:
        yield
        return
    entered = ExitStack() if tenants.is_active(settings, tenant) else _enter(settings, tenant, attempt)
    try:
        with tenants.defaulting_to(tenant), in_thread_pools(settings, tenant, attempt):
            yield
    finally:
        entered.close()


def in_thread_pools(settings: Mapping[str, Any], tenant: str | None, attempt: object) -> AbstractContextManager[None]:
    """Return a context manager that activates the tenant for the functions that its block gives to thread pools."""
    if tenant is None or settings.get("CURRENT_TENANT") is None:
        return nullcontext()
    activation = partial(activated, settings, tenant, attempt)
    return attempt_scope.entered(attempt_scope.current()._replace(activate_tenant=activation))


@contextmanager
def during_attempt(activation: Activation) -> Iterator[None]:
    """Make `of_attempt` use this activation in the block."""
    token = _of_attempt.set(activation)
    try:
        yield
    finally:
        _of_attempt.reset(token)


def of_attempt() -> AbstractContextManager[None]:
    """Return a context manager that activates the tenant of the running task."""
    return _of_attempt.get()()


def _enter(settings: Mapping[str, Any], tenant: str, attempt: object) -> ExitStack:
    """Enter the middleware that activates the tenant, if there is one. Closing the result exits it."""
    items = settings.get("MIDDLEWARE", ())
    middleware = load_middleware(items, "MIDDLEWARE")
    known_position = _positions.get(repr(items))
    positions = range(len(middleware)) if known_position is None else [known_position]
    contexts = [_TenantContext(tenant, attempt)]
    if known_position is None and attempt is not None:
        # Searching without the attempt first keeps the other items from recording an attempt that does not exist.
        contexts.insert(0, _TenantContext(tenant))
    for context in contexts:
        for position in positions:
            if (entered := _enter_if_activating(settings, middleware[position], context)) is not None:
                _positions[repr(items)] = position
                return entered
    return ExitStack()


def _enter_if_activating(
    settings: Mapping[str, Any], middleware: Middleware, context: _TenantContext
) -> ExitStack | None:
    try:
        with ExitStack() as entered:
            entered.enter_context(middleware(context))
            if tenants.is_active(settings, context.tenant):
                return entered.pop_all()
    except _NeedsAttempt:
        return None
    return None
