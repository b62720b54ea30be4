import json
import time
from datetime import datetime

import time_machine
from celery import shared_task

from jobs import app
from orbit_sdk.contrib.celery.models import Delivery, Revocation
from orbit_sdk.contrib.django.models import OutboxEntry


@shared_task
def noop():
    pass


def off_by(minutes, function):
    with time_machine.travel(time.time() + 60 * minutes):
        return function()


def in_minutes(*times):
    return [round((moment - time.time()) / 60) for moment in times]


def clear():
    for model in (Delivery, Revocation, OutboxEntry):
        model.objects.all().delete()


def relative_times(minutes):
    off_by(minutes, lambda: noop.apply_async(countdown=120, expires=300))
    request = json.loads(OutboxEntry.objects.get().request)
    texts = request["available_at"], request["payload"]["celery"]["headers"]["expires"]
    return in_minutes(*(datetime.fromisoformat(text).timestamp() for text in texts))


def chosen_time(minutes):
    eta = datetime.fromtimestamp(time.time() + 3600).astimezone()
    off_by(minutes, lambda: noop.apply_async(eta=eta))
    return in_minutes(Delivery.objects.get().starts_at)


def times_of_plain_call(minutes):
    result = off_by(minutes, noop.delay)
    delivery, entry = Delivery.objects.get(), OutboxEntry.objects.get()
    off_by(minutes, lambda: app.control.revoke(result.id))
    times = delivery.starts_at, delivery.origin_at, entry.next_attempt_at.timestamp(), delivery.check_at
    return in_minutes(*times, Revocation.objects.get().revoked_at)
