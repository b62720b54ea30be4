"""What the start of a worker does to the queues in QUEUE_LIMITS."""

import pytest

from orbit_sdk import OrbitClient, StartRate
from orbit_sdk.contrib.django.defining.queue_limits import apply_limits, declared_limits, report_unlisted_limits
from tests.sdk.fake_api import running_api

pytestmark = pytest.mark.processes


def deploy(client, limits):
    reports = []
    apply_limits(client, declared_limits({"QUEUE_LIMITS": limits}), reports.append)
    return reports


def test_declared_limits_replace_edits_but_not_pauses(orbit, queue):
    orbit.update_queue(queue, "1", max_running=3, max_unfinished=50)
    orbit.pause_queue(queue, reason="Outage")
    orbit.set_queue_key(queue, "customer", max_running=7, paused=True)
    limits = {queue: {"max_running": 10, "key_start_rate": "100/m"}}

    reports = deploy(orbit, limits)

    changes = "max_unfinished from 50 to None, max_running from 3 to 10, key_start_rate from None to 100/1m"
    assert reports == [f"QUEUE_LIMITS[{queue!r}] changed {changes}"]
    found = orbit.get_queue(queue)
    assert (found.max_unfinished, found.max_running, found.key_start_rate) == (None, 10, StartRate(100, 60_000))
    assert (found.paused, found.pause_reason) == (True, "Outage")
    assert [(key.max_running, key.paused) for key in orbit.list_queue_keys(queue)] == [(7, True)]
    assert deploy(orbit, limits) == []


def test_a_queue_that_is_not_listed_keeps_its_limits(orbit, queue):
    orbit.update_queue(queue, "1", max_running=3)

    deploy(orbit, {})
    deploy(orbit, {f"{queue}-new": {"max_running": 1}})

    assert [orbit.get_queue(name).max_running for name in (queue, f"{queue}-new")] == [3, 1]


def test_only_the_limits_of_unlisted_queues_are_named(orbit, queue):
    deploy(orbit, {queue: {"max_running": 0, "start_rate": "2/m"}, f"{queue}-a": {"max_running": 1}, f"{queue}-b": {}})
    reports = []

    report_unlisted_limits(orbit, {f"{queue}-a": {}}, reports.append)

    (report,) = [one for one in reports if f"'{queue}'" in one or f"'{queue}-" in one]
    assert f"{queue!r} is not in QUEUE_LIMITS, and keeps its limits: max_running 0, start_rate 2/1m." in report


@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize("other_limit", [5, 10])
def test_another_copy_may_write_between_the_read_and_the_write(orbit, queue, monkeypatch, is_missing, other_limit):
    if is_missing:
        orbit.delete_queue(queue)
    stale = list(orbit.list_queues())
    deploy(orbit, {queue: {"max_running": other_limit}})
    monkeypatch.setattr(orbit, "list_queues", lambda **options: stale)

    reports = deploy(orbit, {queue: {"max_running": 10}})

    assert orbit.get_queue(queue).max_running == 10
    assert bool(reports) == (other_limit != 10)


def test_a_restricted_credential_is_reported():
    with running_api() as api, OrbitClient(api.url, "orbit_test_token") as client:
        api.failure(403, "PERMISSION_DENIED")

        (report,) = deploy(client, {"mail": {"max_running": 1}})

    assert "cannot apply QUEUE_LIMITS['mail'], because its credential needs queues:read, queues:manage" in report
