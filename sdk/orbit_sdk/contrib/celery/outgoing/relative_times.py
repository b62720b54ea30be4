"""Makes a call's `countdown`, and its `expires` in seconds, count from the database's clock.

Celery turns both into absolute times by the sender's clock before any hook runs. Afterwards, they cannot be told from
times that the caller has chosen.
"""

from collections.abc import Callable
from datetime import datetime
from functools import partial, wraps
from numbers import Real
from typing import Any

from celery.app.amqp import AMQP

from orbit_sdk.contrib.celery.broker import uses_orbit

# This module is imported without Django too.
lazy from orbit_sdk.contrib.celery.connections import outside_event_loop
lazy from orbit_sdk.contrib.celery.outgoing import beat
lazy from orbit_sdk.contrib.celery.project import require_django
lazy from orbit_sdk.contrib.django.outbox import clock, entries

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
    return outside_event_loop(partial(beat.retrying, read, read))
