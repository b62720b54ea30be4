"""When a server stops polling, and how often a process notifies."""

import asyncio
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from orbit_project.serving.front import long_polls
from orbit_sdk.contrib.django.server.options import node_options
from tasks_app.runtime.hints import Announcer
from workers_app.poll_pace import ACTIVE_SECONDS, DISTRUST_SECONDS, PollPace


@pytest.fixture
def clock(monkeypatch) -> Mock:
    clock = Mock(return_value=1000.0)
    monkeypatch.setattr("workers_app.poll_pace.monotonic", clock)
    monkeypatch.setattr("tasks_app.runtime.hints.time", Mock(monotonic=clock))
    return clock


@pytest.mark.parametrize(("delay", "is_quiet"), [(0.01, True), (0.5, False)])
def test_an_event_counts_as_announced_only_if_its_notification_follows_closely(clock, delay, is_quiet) -> None:
    pace = PollPace()
    pace.trust_for(3600)
    clock.return_value += ACTIVE_SECONDS

    pace.note_events()
    clock.return_value += delay
    pace.note_notification()

    clock.return_value += ACTIVE_SECONDS
    assert pace.is_quiet == is_quiet
    clock.return_value += DISTRUST_SECONDS
    assert pace.is_quiet


@pytest.mark.parametrize(("adds_work", "per_second"), [(True, 50), (False, 2)])
def test_a_stream_sends_few_notifications_and_no_commit_meets_a_quiet_server(clock, settings, adds_work, per_second):
    settings.ORBIT = replace(settings.ORBIT, database_notify=True)
    announcer, pace = Announcer(), PollPace()
    pace.trust_for(3600)

    with announcer.sending_with(send := Mock(side_effect=pace.note_notification)):
        for _ in range(1000):
            clock.return_value += 0.01
            announcer.announce(adds_work=adds_work)
            assert not pace.is_quiet

    assert send.call_count == pytest.approx(10 * per_second, abs=5)


def test_a_few_tasks_in_quick_succession_are_each_announced(clock, settings):
    settings.ORBIT = replace(settings.ORBIT, database_notify=True)
    announcer = Announcer()

    with announcer.sending_with(send := Mock()):
        for _ in range(5):
            clock.return_value += 0.01
            announcer.announce(adds_work=True)

    assert send.call_count == 5


async def test_a_notification_ends_the_pause_of_a_long_poll_on_a_feed(clock, monkeypatch) -> None:
    monkeypatch.setattr(long_polls, "POLL_SECONDS", 0)
    monkeypatch.setattr(long_polls, "QUIET_POLL_SECONDS", 3600)
    pace, pool = PollPace(), Mock(run=AsyncMock(return_value=set()))
    pace.trust_for(3600)
    clock.return_value += ACTIVE_SECONDS
    wait = long_polls.parse_wait('{"kind": "events", "namespace_id": "n", "position": 1, "wait_ms": 30000}')
    polls = long_polls.LongPolls(pool, Mock(), pace)
    held = asyncio.create_task(polls.hold(wait, caller="a", arrived_at=time.monotonic()))
    for _ in range(100):
        await asyncio.sleep(0)
    assert pool.run.call_count <= 2

    pool.run.return_value = {wait.key}
    pace.note_notification()

    assert await held is False


@pytest.mark.parametrize(("options", "expected"), [({}, {}), ({"NOTIFY": False}, {"ORBIT_DATABASE_NOTIFY": "0"})])
def test_a_projects_option_reaches_its_server(options, expected) -> None:
    node = node_options({"NODE": {"DATABASE_URL": "postgresql://orbit@127.0.0.1/unused"}, **options})

    assert node.server_settings == expected
