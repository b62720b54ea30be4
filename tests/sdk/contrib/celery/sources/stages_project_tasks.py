import time
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

if find_spec("orbit_sdk.contrib.celery.storage"):
    from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
    from orbit_sdk.contrib.celery.project import Identity, this_process
    from orbit_sdk.contrib.celery.storage import deliveries, revocations
    from orbit_sdk.contrib.celery.storage.deliveries import Conclusion
else:  # The last release runs this program too.
    from orbit_sdk.contrib.celery import deliveries, revocations
    from orbit_sdk.contrib.celery.deliveries import Ending as Conclusion
    from orbit_sdk.contrib.celery.identity import Identity, this_process
    from orbit_sdk.contrib.celery.models import Delivery
    from orbit_sdk.contrib.celery.models import State as DeliveryState

this_process.identity = Identity("celery@host", 1)
ATTEMPT = SimpleNamespace(task=SimpleNamespace(task_id="task"), attempt=1, fencing_token="1")


def ending(state, outcome):
    return lambda row: deliveries.end(row, Conclusion(state, outcome))


EVENTS = {
    "start_first": lambda row: deliveries.start_first(ATTEMPT, row.pk),
    "start": lambda row: deliveries.start(ATTEMPT, row),
    "retry": ending(DeliveryState.WAITING, "Retry in 1s"),
    "requeue": ending(DeliveryState.WAITING, "requeued"),
    "succeed": ending(DeliveryState.SUCCESS, {"purged_at": None}),  # A result may look like a mark.
    "fail": ending(DeliveryState.FAILURE, {"code": "ValueError"}),
    "revoke": ending(DeliveryState.REVOKED, "revoked"),
    "ignore": ending(DeliveryState.IGNORED, None),
    "move": ending(DeliveryState.MOVED, "moved"),
    "reopen": lambda row: deliveries.reopen(row, "replay"),
    "link": lambda row: deliveries.link(row, "task"),
    "abandon": deliveries.abandon,
    "purge": lambda row: deliveries.purge([row]),
    "cancel": lambda row: deliveries.leave_queue([row]),
    "end_canceled": lambda row: deliveries.end_canceled([row], {row.pk: "task"}),
}
stopped_clock = mock.patch.object(time, "time", lambda: 1000.5)


@stopped_clock
@transaction.atomic
def prepare(paths):
    Delivery.objects.all().delete()
    for name, events in paths.items():
        Delivery.objects.create(reference=name, queue="celery", starts_at=0, origin_at=0, check_at=0)
        for event in events:
            EVENTS[event](Delivery.objects.get(pk=name))


@stopped_clock
@transaction.atomic
def apply(event):
    refused, repeated = [], []
    for row in Delivery.objects.order_by("pk"):
        try:
            EVENTS[event](row)
        except RuntimeError:
            refused.append(row.pk)
        if row.is_repeated:
            repeated.append(row.pk)
    return {"refused": refused, "repeated": repeated}


def read():
    rows = Delivery.objects.order_by("pk")
    return {
        # An earlier release lacks the field `tenant`, and leaves its column NULL.
        "rows": [{"tenant": None, **row, "pid": bool(row["pid"])} for row in rows.values()],
        "in_queue": sorted(row.pk for row in deliveries.waiting()),
        "to_discard": [row.pk for row in rows if revocations.revoked_at(row, {})],
    }


def stages():
    from orbit_sdk.contrib.celery.storage.stages import stage_of

    return {row.pk: stage_of(row).name for row in Delivery.objects.all()}


def apply_without_transitions(event):
    from orbit_sdk.contrib.celery.storage.stages import TRANSITIONS

    with mock.patch.dict(TRANSITIONS, {step: {} for step in TRANSITIONS}):
        return apply(event)


def count_statements(event, name):
    row = Delivery.objects.get(pk=name)
    with CaptureQueriesContext(connection) as queries:
        EVENTS[event](row)
    return len(queries)
