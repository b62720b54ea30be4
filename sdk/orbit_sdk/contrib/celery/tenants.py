"""Keeps the calls of different tenants from joining each other's unique tasks.

These are the project's own tenants, not Orbit's. A message names its tenant in a header.
"""

from dataclasses import replace

from celery import Celery
from kombu.utils import json

from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import SubmitTask

SCHEMA_HEADER = "_schema_name"  # of tenant-schemas-celery


def within_tenant(submission: SubmitTask, message: Message, app: Celery) -> SubmitTask:
    """Return the submission with the message's tenant mixed into its unique key, if it has both.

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
    """Return the names of the headers that identify a tenant. Raises ConfigError."""
    names = app.conf.broker_transport_options.get("tenant_headers", ())
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"broker_transport_options: tenant_headers must be a list of header names, not {names!r}")
    return [SCHEMA_HEADER, *names]
