"""How a worker reads a workflow's steps in pages, and what it keeps of them."""

from typing import Any

import pytest

from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.session import step_pages
from tasks_app.rules.attempt_items import Answer, RecordedStep, Result
from tasks_app.states import TaskState
from tests.sdk.fake_node import NOW_US
from tests.sdk.worker.test_protocol import Talk
from tests.sdk.worker.test_protocol import talk as talk
from tests.support import wire
from workers_app.protocol.client_messages import Fetch, Finish, Renew, Start

WAITS = Report("WAITING", wait='{"signals": ["go"]}')


def done(number: int, name: str, result: str = "1") -> RecordedStep:
    return RecordedStep(name, False, result, number=number)


def reply(talk: Talk, message: Any, *steps: RecordedStep, **more: Any) -> None:
    kind, answer = ("started", Answer.STARTED) if isinstance(message, Start) else ("fetched", Answer.PAGE)
    result = Result(message.items[0].attempt_id, answer, NOW_US, steps=steps, **more)
    talk.hear(wire.answer(kind, re=message.seq, items=[result]))


def offered(talk: Talk, number: int, **columns: Any) -> Start:
    talk.offer(number, **columns)
    return talk.say(Start)[0]


def end(talk: Talk, state: TaskState = TaskState.SCHEDULED) -> None:
    talk.core.report(talk.executed[-1], WAITS)
    (finish,) = talk.say(Finish)
    result = Result(finish.items[0].attempt_id, Answer.COMMITTED, state=state, revision=3)
    talk.hear(wire.answer("finished", re=finish.seq, items=[result]))


def records(talk: Talk) -> list[tuple[str, bytes]]:
    return [(name, record.text) for name, record in talk.executed[-1].steps.items()]


def test_the_handler_runs_after_the_last_page_and_the_lease_is_renewed_meanwhile(talk: Talk) -> None:
    reply(talk, offered(talk, 1), done(1, "a"), steps_cursor="0.1")
    (fetch,) = talk.say(Fetch)
    talk.now += talk.core.leases.lease_seconds / 2
    assert talk.say(Renew) and not talk.executed

    reply(talk, fetch, done(2, "b", "1.10"))

    assert (fetch.items[0].cursor, records(talk)) == ("0.1", [("a", b"1"), ("b", b"1.10")])


def test_a_page_is_fetched_again_after_an_error_and_all_pages_after_a_reconnect(talk: Talk) -> None:
    reply(talk, offered(talk, 1), done(1, "a"), steps_cursor="0.1")
    talk.unavailable(*talk.say(Fetch))
    talk.now += 2
    assert len(talk.say(Fetch)) == 1

    talk.core.disconnected()
    talk.connect()
    reply(talk, *talk.say(Start), done(1, "a"), done(2, "b"))

    assert [name for name, _ in records(talk)] == ["a", "b"] and not talk.say(Fetch)


def test_a_lost_attempt_frees_its_slot_without_running(talk: Talk) -> None:
    reply(talk, offered(talk, 1), steps_cursor="0.0")

    talk.answer(*talk.say(Fetch), Answer.LOST)

    assert (talk.executed, talk.core.slots.free, talk.core.idle) == ([], 4, True)


def test_changes_are_applied_to_the_kept_steps(talk: Talk) -> None:
    reply(talk, offered(talk, 1), done(2, "kept"), done(3, "dropped"), done(4, "corrected"))
    end(talk)
    start = offered(talk, 2)
    dropped = RecordedStep("dropped", False, None, is_undone=True)

    reply(talk, start, done(1, "was open"), dropped, done(4, "corrected", "2"), done(5, "new"), has_only_changes=True)

    assert start.items[0].ref.steps_since == f"{1:032x}"
    assert records(talk) == [("was open", b"1"), ("kept", b"1"), ("corrected", b"2"), ("new", b"1")]


@pytest.mark.parametrize("steps", [(), (done(1, "other"),)])
def test_the_kept_steps_are_ignored_unless_the_server_confirms_them(talk: Talk, steps: tuple[RecordedStep]) -> None:
    reply(talk, offered(talk, 1), done(1, "lost in a restore"))
    end(talk)

    reply(talk, offered(talk, 2), *steps)

    assert [name for name, _ in records(talk)] == [step.name for step in steps]


@pytest.mark.parametrize("reason", ["sensitive", "ended", "too old"])
def test_steps_are_not_kept(talk: Talk, reason: str) -> None:
    reply(talk, offered(talk, 1, is_sensitive=reason == "sensitive"), done(1, "a"))
    end(talk, TaskState.CANCELED if reason == "ended" else TaskState.SCHEDULED)

    talk.core.expire(talk.now + (step_pages.CACHE_SECONDS if reason == "too old" else 0))

    assert talk.core.step_cache.size == 0


def test_the_cache_drops_the_oldest_steps_first(talk: Talk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_pages, "CACHE_BYTES_MAX", 25_000)
    task_ids = [letter * 32 for letter in "abc"]
    for number, task_id in enumerate(task_ids):
        reply(talk, offered(talk, number, task_id=task_id), done(1, "a", "1" * 10_000))

    assert [talk.core.step_cache.get(task_id) is not None for task_id in task_ids] == [False, True, True]
