"""Decides when to delete the delivery of a sensitive task that did not succeed.

Orbit may erase the payload before Celery has been told the outcome, so the delivery keeps a copy of the message until
the task cannot run again.
"""

import json

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery.messages import SECRECY, Message, Secrecy
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.django.models import OutboxState
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.errors import NotFound


def has_secrets(delivery: Delivery) -> bool:
    stored = (text for text in (delivery.message, delivery.retry) if text and SECRECY in text)
    return any(Message.of_payload(json.loads(text)).secrecy == Secrecy.SENSITIVE for text in stored)


def may_run_again(client: OrbitClient, delivery: Delivery) -> bool:
    """Return whether the delivery's outbox entry can be resent, or its first or its latest task can be replayed."""
    entry = None if delivery.task_id else entries.find(delivery.reference)
    if entry is not None and entry.state != OutboxState.SENT:
        return not entry.has_ended_canceled
    # The reference finds the first task, and `task_id` is the latest replay. A replay needs the payload.
    return any(_has_payload(client, task_id) for task_id in (delivery.task_id, delivery.reference) if task_id)


def _has_payload(client: OrbitClient, task_id: str) -> bool:
    try:
        return client.get_task(task_id).erased_at is None
    except NotFound:
        return False
