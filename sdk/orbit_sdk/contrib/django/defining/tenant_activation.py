"""Activates a task's tenant for code that runs outside the task's middleware, such as a signal's receivers.

A project activates tenants in an item of the task backend's option `MIDDLEWARE`. Only that item is entered here,
because the others time or report attempts. A process finds it once, by entering each item until `CURRENT_TENANT`
returns the tenant.

An item expects a task's context, and gets a `_TenantContext` instead. If a task is running, the argument `attempt` is
its real context, which supplies the other attributes.
"""

import asyncio
import contextvars
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections

from orbit_sdk.contrib.django.defining import tenants
from orbit_sdk.contrib.django.sharing.destinations import main_backend
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.scope_values import Tenancy
from orbit_sdk.tasks.calls import Scope, Tenants
from orbit_sdk.worker.running.event_loops import is_in_event_loop
lazy from orbit_sdk.tasks.execution import Middleware, load_middleware
lazy from orbit_sdk.worker.databases.releasing import releasing
lazy from orbit_sdk.worker.handling.context import Context

Activation = Callable[[], AbstractContextManager[None]]

_of_attempt: ContextVar[Activation] = ContextVar("orbit_tenant_activation", default=nullcontext)
_positions: dict[str, int] = {}  # the position of the item that activates tenants, by the text of MIDDLEWARE


class _NeedsAttempt(AttributeError):
    """A middleware has read a part of the context that is not available."""


class _TenantContext:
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
    """Run the block with the tenant.

    The middleware does not see the block's exceptions. If no item activates the tenant, new tasks still get it.
    """
    if tenant is None or tenants.tenant_function(settings) is None:
        with in_other_threads(settings, None, attempt):  # The block may activate a tenant itself.
            yield
        return
    entered = ExitStack() if tenants.active_tenant(settings) == tenant else _enter(settings, tenant, attempt)
    try:
        with tenants.defaulting_to(tenant), in_other_threads(settings, tenant, attempt):
            yield
    finally:
        entered.close()


def in_other_threads(settings: Mapping[str, Any], tenant: str | None, attempt: object) -> AbstractContextManager[None]:
    """Pass the active tenant, or else this one, on to the code that the block hands to threads and pools."""
    return nullcontext() if settings.get("CURRENT_TENANT") is None else _passing_on(settings, tenant, attempt)


@contextmanager
def _passing_on(settings: Mapping[str, Any], tenant: str | None, attempt: object) -> Iterator[None]:
    def active() -> str | None:
        return _active_in_coroutine(settings) if is_in_event_loop() else tenants.active_tenant(settings)

    tenancy = Tenancy(tenant, active, partial(activated, settings, attempt=attempt), threading.Event())
    try:
        with attempt_scope.entered(attempt_scope.current()._replace(tenancy=tenancy)):
            yield
    finally:
        tenancy.has_ended.set()


def _active_in_coroutine(settings: Mapping[str, Any]) -> str | None:
    """Return the tenant in the coroutine's context variables. One that the loop's thread has may be another task's."""
    try:
        tenant = tenants.active_tenant(settings)
        return None if tenant is None or contextvars.Context().run(tenants.active_tenant, settings) else tenant
    except SynchronousOnlyOperation:  # The function needs the database, and so the task's own thread.
        return None


def during_attempt(activation: Activation) -> AbstractContextManager[object]:
    return _of_attempt.set(activation)


def of_attempt() -> AbstractContextManager[None]:
    """Activate the tenant that `during_attempt` has stored, for the commit callbacks of an atomic task."""
    return _of_attempt.get()()


class AppTenants(Tenants):
    """Gives App tasks the tenants of the main backend. They do not run in its MIDDLEWARE."""

    def current_scope(self) -> Scope:
        return tenants.current_scope(_main_settings())

    def scope_of_child(self, parent_tags: Iterable[str]) -> Scope:
        return tenants.scope_of_child(_main_settings(), parent_tags)

    def activated(self, tags: Iterable[str], attempt: Context | None = None) -> AbstractContextManager[None]:
        if not tenants.is_configured():
            return nullcontext()
        return activated(_main_settings(), tenants.tenant_in(tags), attempt)

    @asynccontextmanager
    async def activated_in_coroutine(self, attempt: Context) -> AsyncIterator[None]:
        """Enter the middleware in a thread, because it may make queries. The coroutine gets the variables it sets."""
        if tenants.tenant_in(attempt.tags) is None:
            with self.activated(attempt.tags, attempt):  # Without a tenant, no middleware runs.
                yield
            return
        variables, entered, thread = copy_context(), ExitStack(), ThreadPoolExecutor(1, "orbit-tenant")
        entered.callback(connections.close_all)
        try:
            activation = self.activated(attempt.tags, attempt)
            await asyncio.wrap_future(thread.submit(variables.run, _enter_releasing, entered, activation))
            with ExitStack() as copied:
                for variable, value in variables.items():
                    copied.callback(variable.reset, variable.set(value))
                yield
        finally:
            closing = thread.submit(variables.run, entered.close)
            thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closing))


def _enter_releasing(entered: ExitStack, activation: AbstractContextManager[None]) -> None:
    """Enter the block, and keep a connection during it only if that has left state there."""
    with releasing() as releaser:
        entered.enter_context(activation)
        releaser.release()


def _main_settings() -> Mapping[str, Any]:
    backend = main_backend()
    return {} if backend is None else backend.options


def _enter(settings: Mapping[str, Any], tenant: str, attempt: object) -> ExitStack:

    items = settings.get("MIDDLEWARE", ())
    middleware = load_middleware(items, "MIDDLEWARE")
    known_position = _positions.get(repr(items))
    positions = range(len(middleware)) if known_position is None else [known_position]
    contexts = [_TenantContext(tenant, attempt)]
    if known_position is None and attempt is not None:
        # Search without the attempt first. Items that record attempts then raise `_NeedsAttempt`, and record nothing.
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
            if tenants.active_tenant(settings) == context.tenant:
                return entered.pop_all()
    except _NeedsAttempt:
        return None
    return None
