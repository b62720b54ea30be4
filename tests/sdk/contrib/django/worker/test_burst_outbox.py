"""What `manage.py orbit --burst` does with the outbox before it exits."""

from datetime import timedelta
from unittest.mock import Mock

import pytest
from django.utils import timezone

from orbit_sdk import OrbitError, SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.contrib.django.worker import serving
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.worker.supervision.burst import QUIET_ROUNDS, Burst

pytestmark = [pytest.mark.django_db, pytest.mark.each_engine]
HOUR = timedelta(hours=1)


def postpone(action, state="PENDING", **fields):
    now = timezone.now()
    OutboxCommand.objects.create(action=action, state=state, created_at=now, next_attempt_at=now + HOUR, **fields)


@pytest.fixture
def outbox():
    return serving.BurstOutbox(Relay(InMemoryOrbit(queues=["work"])), None)


@pytest.mark.parametrize(("action", "state"), [("CANCEL", "PENDING"), ("SIGNAL", "PENDING"), ("SCHEDULE", "PENDING")])
def test_it_waits_for_a_postponed_command_but_not_forever(outbox, monkeypatch, action, state):
    postpone(action, state)
    assert outbox.send(False)

    monkeypatch.setattr(serving, "POSTPONED_MAX", timedelta(0))
    with pytest.raises(OrbitError, match="cannot be sent"):
        outbox.send(False)


def test_it_does_not_wait_for_commands_that_it_cannot_deliver(outbox):
    entries.add("refused", SubmitTask("work", "h", None))
    OutboxEntry.objects.update(state="REFUSED", error_code="NOT_FOUND")
    postpone("SIGNAL", entry_id=OutboxEntry.objects.get().pk)
    postpone("CANCEL", destination="other")
    postpone("SCHEDULE", "REFUSED")
    postpone("ERASE", "DEFERRED")

    assert not outbox.send(False)


def test_it_erases_ended_tasks_whose_check_is_not_due(monkeypatch):
    orbit = InMemoryOrbit(queues=["work"])
    relay = Relay(orbit)
    for key in ("ended", "waiting"):
        entries.add(key, SubmitTask("work", "h", "secret", sensitive=True))
    relay.run_once()
    OutboxCommand.objects.update(next_attempt_at=timezone.now() + HOUR)
    ended = orbit.get_task(OutboxEntry.objects.get(key="ended").task_id)
    orbit.cancel_task(ended.task_id, ended.revision, reason="test")
    monkeypatch.setattr(Burst, "_ask", lambda self: "NOTHING")

    assert Burst(orbit, Mock(), Mock(), finish=relay.erase_ended)._has_finished()

    assert OutboxEntry.objects.get(request__contains="secret").key == "waiting"
    assert OutboxCommand.objects.count() == 1


@pytest.mark.parametrize("earlier_rounds", range(QUIET_ROUNDS))
def test_it_sends_what_a_task_enqueues_during_the_chores(outbox, monkeypatch, earlier_rounds):
    rounds = iter(range(QUIET_ROUNDS))

    def chore():
        if next(rounds) == earlier_rounds:
            entries.add("next", SubmitTask("work", "h", None))

    monkeypatch.setattr(Burst, "_ask", lambda self: "NOTHING")

    assert not Burst(Mock(), Mock(), Mock(), send=outbox.send, chores=[chore])._has_finished()
    assert OutboxEntry.objects.get().state == "SENT"
