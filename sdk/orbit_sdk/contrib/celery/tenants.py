"""Keeps the calls of different tenants from joining each other's unique tasks."""

from dataclasses import replace

from celery import Celery
from kombu.utils import json

from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask

SCHEMA_HEADER = "_schema_name"  # of tenant-schemas-celery


def within_tenant(submission: SubmitTask, message: Message, app: Celery) -> SubmitTask:
    """Other headers do not count, because tracing changes them for each call. The key's format must never change."""
    if submission.unique_key is None:
        return submission
    tenant = {name: value for name in tenant_headers(app) if (value := message.headers.get(name)) is not None}
    if not tenant:
        return submission
    digest = reference_of(json.dumps([submission.unique_key, tenant], sort_keys=True))
    return replace(submission, unique_key=f"tenant:{digest}")


def tenant_headers(app: Celery) -> list[str]:
    """Raises ConfigError."""
    names = app.conf.broker_transport_options.get("tenant_headers", ())
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"broker_transport_options: tenant_headers must be a list of header names, not {names!r}")
    return [SCHEMA_HEADER, *names]
