"""Notifications: an outbox beside the commit, one webhook behind it."""

import dataclasses

import pytest
from django.db import connection

from lifecycle_app.domain import notifications
from tests.lifecycle_app.site import Site
from tests.support.in_turn import in_turn
from tests.support.receiver import Receiver
from tests.tasks_app.factories import rows_of


@pytest.fixture
def receiver(settings):
    with Receiver() as one:
        settings.ORBIT = dataclasses.replace(settings.ORBIT, notify_url=one.url)
        yield one


def time_passes(seconds: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE orbit_notification SET next_attempt_at = next_attempt_at - %s", [seconds * 1_000_000])


def test_the_receiver_is_notified_after_the_commit(site: Site, receiver: Receiver):
    intent = site.submitted(7)
    assert receiver.bodies == []
    notifications.send_due()
    (body,) = receiver.bodies
    (row,) = rows_of("orbit_notification")
    assert body == {
        "id": row.notification_id, "namespace_id": site.namespace_id, "gid": 7, "operation_id": intent.operation_id,
        "status": "SUBMITTED", "created_at": body["created_at"],
    }  # fmt: skip
    assert body["created_at"].endswith("Z")
    assert row.delivered_at is not None and row.next_attempt_at is None
    notifications.send_due()
    assert len(receiver.bodies) == 1


def test_a_failing_receiver_gets_retries_with_the_same_id_and_growing_delays(site: Site, receiver: Receiver):
    receiver.answers = [500, 503, 302, 200]
    site.submitted(7)
    for attempt in range(1, 5):
        notifications.send_due()
        assert len(receiver.bodies) == attempt
        notifications.send_due()
        assert len(receiver.bodies) == attempt  # not before its time
        time_passes(2**attempt)
    assert len({body["id"] for body in receiver.bodies}) == 1
    assert rows_of("orbit_notification")[0].delivered_at is not None


def test_a_crash_between_commit_and_sending_loses_none(site: Site, receiver: Receiver):
    site.submitted(7)
    (due,) = notifications.take_due()  # taken, and then the process dies
    assert notifications.take_due() == []
    time_passes(20)
    (again,) = notifications.take_due()
    assert (again.notification_id, rows_of("orbit_notification")[0].attempts) == (due.notification_id, 2)


def test_two_senders_do_not_send_one_twice_at_once(site: Site, receiver: Receiver):
    for gid in range(1, 6):
        site.submitted(gid)
    taken = [due.notification_id for _ in range(3) for due in notifications.take_due()]
    assert len(taken) == len(set(taken)) == 5


def test_without_a_receiver_nothing_piles_up_to_be_sent(site: Site):
    site.submitted(7)
    assert site.notified(7) == ["SUBMITTED"]  # the operators' pages show it
    assert notifications.take_due() == []


@in_turn(("attempts", "ms"), [(1, 1_000), (2, 2_000), (5, 16_000), (9, 256_000), (10, 300_000), (99, 300_000)])
def test_back_off_doubles_up_to_five_minutes(attempts, ms):
    assert notifications.backoff_ms(attempts) == ms


def test_a_notification_waits_for_retry_after(site: Site, receiver: Receiver):
    receiver.answers, receiver.answer_headers = [503], {"Retry-After": "1200"}
    site.submitted(7)
    notifications.send_due()
    time_passes(1000)
    assert notifications.take_due() == []
    time_passes(200)
    assert len(notifications.take_due()) == 1
