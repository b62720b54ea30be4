"""Makes a call's `countdown`, and its `expires` in seconds, count from the database's clock.

Celery turns both into absolute times by the sender's clock before any hook runs. Afterwards, they cannot be told from
times that the caller has chosen.
"""

import logging
import time
from collections.abc import Callable
from datetime import datetime
from functools import partial, wraps
from numbers import Real
from typing import Any

from celery.app.amqp import AMQP

# This module is imported without Django too.
lazy from django.db import Error as DatabaseError

from orbit_sdk.contrib.celery.broker import uses_orbit
lazy from orbit_sdk.contrib.celery.connections import outside_event_loop
lazy from orbit_sdk.contrib.celery.outgoing import beat, sending
lazy from orbit_sdk.contrib.celery.project import require_django
lazy from orbit_sdk.contrib.django.outbox import clock, entries

_log = logging.getLogger("orbit_sdk.celery")
# The parameters of `as_task_v2`, up to the last one that is read here.
_PARAMETERS = ("task_id", "name", "args", "kwargs", "countdown", "eta", "group_id", "group_index", "expires")


def install() -> None:
    AMQP.as_task_v2 = _by_database_clock(AMQP.as_task_v2)


def _by_database_clock(create_message: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(create_message)
    def create(amqp: AMQP, *args: Any, **options: Any) -> Any:
        given = dict(zip(_PARAMETERS, args, strict=False)) | options
        is_relative = given.get("countdown") or isinstance(given.get("expires"), Real)
        if is_relative and not given.get("now") and uses_orbit(amqp.app):
            options["now"] = datetime.fromtimestamp(_database_seconds(), amqp.app.timezone)
        return create_message(amqp, *args, **options)

    return create


def _database_seconds() -> float:
    require_django()
    read = partial(clock.now_seconds, entries.database())
    try:
        return outside_event_loop(partial(beat.retrying, read, read))
    except DatabaseError as error:
        # A worker stores a retry or a successor later, and waits out an outage then. An error here would fail its task.
        if not sending.may_be_deferred():
            raise
        _log.warning("A countdown uses this machine's clock, because the database's cannot be read: %s", error)
        return time.time()
