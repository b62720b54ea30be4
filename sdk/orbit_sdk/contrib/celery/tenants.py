"""Keeps the Celery tasks of the project's own tenants apart.

With the option CURRENT_TENANT, a message gets the active tenant, as a Django task does. A project can also name a
tenant in a header, and activate it in a receiver of `task_prerun`, as tenant-schemas-celery does.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from celery import Celery, signals, states
from celery.worker.request import Request
from django.db import InterfaceError, OperationalError
from django.db.models import Q, QuerySet
from kombu.utils import json

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.messages import TENANT, Message
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.django.defining import tenant_activation, tenants
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.calls import NO_TENANTS

_log = logging.getLogger("orbit_sdk.celery")
SCHEMA_HEADER = "_schema_name"  # of tenant-schemas-celery


def current_scope() -> tenants.Scope:
    return tenants.current_scope(orbit_backend().options)


def marked(message: Message, scope: tenants.Scope) -> Message:
    """Return the message with the scope's tenant in its properties, if the project has CURRENT_TENANT."""
    if scope is NO_TENANTS:
        return message
    return replace(message, properties={**message.properties, TENANT: scope.tenant or ""})


def of_request(request: Request) -> str | None:
    """Return the tenant that `marked` has recorded: "" for none, and None if the message was not marked."""
    tenant: str | None = request.message.properties.get(TENANT)
    return tenant


def visible(deliveries: QuerySet[Delivery]) -> QuerySet[Delivery]:
    """While a tenant is active, keep only its deliveries, and those whose tenant is unknown and may be the caller's."""
    tenant = current_scope().tenant
    return deliveries if tenant is None else deliveries.filter(owned_by(tenant) | Q(tenant=None))


def owned_by(tenant: str) -> Q:
    """Match a tenant's rows. The regex makes the match exact, because a database's collation may ignore case."""
    return Q(tenant=tenant, tenant__regex=re.escape(tenant))


def for_result(celery_id: str) -> str | None:
    """Return the tenant that reads or writes this result. A task keeps its own while it activates other tenants."""
    scope = attempt_scope.current()
    if scope.tenancy is not None and scope.celery_id == celery_id:
        return scope.tenancy.of_task
    return current_scope().tenant


@contextmanager
def activated(request: Request, attempt: object = None) -> Iterator[None]:
    """Run the block with the request's tenant. `attempt` is the attempt's context, for middleware."""
    options = orbit_backend().options
    with tenant_activation.activated(options, of_request(request) or None, attempt):
        if options.get("CURRENT_TENANT") is not None:
            attempt_scope.update(celery_id=request.id)
        yield


@contextmanager
def activated_if_possible(request: Request) -> Iterator[None]:
    """Like `activated`, but only log a failure. An outcome must be stored even if its tenant was deleted."""
    with ExitStack() as stack:
        try:
            stack.enter_context(activated(request))
        except OperationalError, InterfaceError:  # The caller tries again after an outage.
            raise
        except Exception:  # A middleware can raise anything.
            _log.exception("The tenant of task %s cannot be activated for its hooks.", request.id)
            stack.enter_context(tenants.defaulting_to(str(of_request(request))))
        yield


@contextmanager
def activated_by_headers(request: Request) -> Iterator[None]:
    """If a header names the tenant, send `task_prerun` and `task_postrun`, whose receivers activate it."""
    task = request.task
    if all(request.request_dict.get(name) is None for name in tenant_headers(request.app)):
        yield
        return
    call = {"sender": task, "task_id": request.id, "task": task, "args": request.args, "kwargs": request.kwargs}
    task.request_stack.push(internals.context_of(request))
    try:
        for _, response in signals.task_prerun.send(**call):
            if isinstance(response, Exception):  # Celery only logs it, but the tenant may not be active.
                raise response
        yield
    finally:
        signals.task_postrun.send(**call, retval=None, state=states.STARTED)
        task.request_stack.pop()


def within_tenant(submission: SubmitTask, message: Message, app: Celery) -> SubmitTask:
    """Mix the tenant in the message's headers into the unique key, so that different tenants' calls never join.

    Other headers do not count, because tracing changes them for each call. The key's format must never change.
    """
    if submission.unique_key is None:
        return submission
    headers = message.headers
    tenant = {name: headers[name] for name in tenant_headers(app) if headers.get(name) is not None}
    if not tenant:
        return submission
    digest = reference_of(json.dumps([submission.unique_key, tenant], sort_keys=True))
    return replace(submission, unique_key=f"tenant:{digest}")


def tenant_headers(app: Celery) -> list[str]:
    names = app.conf.broker_transport_options.get("tenant_headers", ())
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"broker_transport_options: tenant_headers must be a list of header names, not {names!r}")
    return [SCHEMA_HEADER, *names]
