"""How the worker's protocol fills its slots from a reserve. The node's side and the clock are scripted."""

from collections.abc import Callable
from typing import Any

import pytest

from orbit_sdk.worker.session.offers import REVIEW_SECONDS, STALL_SECONDS_MAX
from tasks_app.states import Policy
from tests.support.sdk.worker_session import LEASE_UNTIL, Message, Session

TOO_LONG_SECONDS = STALL_SECONDS_MAX + 2 * REVIEW_SECONDS


@pytest.fixture
def busy() -> Session:
    """A worker that has asked for a reserve, and whose slot is occupied."""
    session = Session()
    session.run_short_tasks()
    session.occupy_slot()
    return session


def finish_with_successor(session: Session) -> tuple[Message, dict[str, str]]:
    reserved = session.offer()
    session.end_handler()
    (finish,) = session.sent()
    return finish, reserved


def test_short_tasks_make_the_worker_ask_for_a_reserve(busy: Session) -> None:
    assert busy.resizes[-1] == (7, 6)


@pytest.mark.parametrize("options", [{"policy": Policy.STRICT}, {"keeps_reserve": False}])
def test_there_is_no_reserve_unless_namespace_and_worker_allow_it(options: dict[str, Any]) -> None:
    session = Session(**options)

    session.run_short_tasks()

    assert session.resizes == []


def test_the_next_start_is_sent_with_the_finish_and_runs_after_the_reply(busy: Session) -> None:
    finish, reserved = finish_with_successor(busy)

    assert finish["items"][0]["next"] == reserved
    assert busy.sent() == []
    assert not busy.has_run(reserved)
    busy.answer(finish, "COMMITTED")
    assert busy.has_run(reserved)


def test_a_slot_is_not_started_again_before_its_finish_is_committed(busy: Session) -> None:
    busy.end_handler()
    (finish,) = busy.sent()
    reserved = busy.offer()

    assert busy.sent() == []
    busy.answer(finish, "COMMITTED")
    assert [(message["type"], message["items"]) for message in busy.sent()] == [("start", [reserved])]


def test_a_task_that_was_started_ahead_does_not_pass_on_a_slot_whose_finish_is_pending(busy: Session) -> None:
    busy.offer(started=True)
    busy.offer()
    busy.end_handler()
    busy.sent()

    busy.end_handler()

    (finish,) = busy.sent()
    assert "next" not in finish["items"][0]


def test_a_refused_successor_frees_the_slot(busy: Session) -> None:
    finish, refused = finish_with_successor(busy)
    other = busy.offer()

    busy.answer(finish, "COMMITTED", next_status="REFUSED")

    assert not busy.has_run(refused)
    assert [message["items"] for message in busy.sent()] == [[other]]


@pytest.mark.parametrize("failure", ["reconnect", "unavailable", "invalid"])
def test_the_successor_is_resent_with_the_finish(busy: Session, failure: str) -> None:
    finish, reserved = finish_with_successor(busy)

    if failure == "reconnect":
        busy.connect()
    elif failure == "unavailable":
        busy.receive({"type": "error", "re": finish["seq"], "code": "UNAVAILABLE", "message": "m"})
        busy.now += 1
    else:
        busy.answer(finish, "INVALID")

    (again,) = (message for message in busy.sent() if message["type"] != "renew")
    assert again["items"][0]["next"] == reserved
    busy.answer(again, "ALREADY")
    assert busy.has_run(reserved)


def test_a_task_that_was_started_ahead_runs_as_soon_as_the_handler_ends(busy: Session) -> None:
    ahead = busy.offer(started=True)
    assert busy.sent() == []
    assert not busy.has_run(ahead)

    busy.end_handler()

    assert [message["type"] for message in busy.sent()] == ["finish"]
    assert busy.has_run(ahead)


def test_the_reserve_is_released_behind_a_long_task(busy: Session) -> None:
    reserved, ahead = busy.offer(), busy.offer(started=True)

    busy.now += TOO_LONG_SECONDS

    (release,) = busy.sent()
    assert release["items"] == [reserved, ahead | {"unstarted": True}]
    assert busy.resizes[-1] == (1, 0)


@pytest.mark.parametrize("permit", [{"limited": True}, {"resource_key": "account-1"}])
def test_a_task_that_holds_a_permit_does_not_wait_for_a_slot(busy: Session, permit: dict[str, Any]) -> None:
    reserved = busy.offer(**permit)

    assert [(message["type"], message["items"]) for message in busy.sent()] == [("release", [reserved])]
    assert busy.resizes[-1] == (1, 0)


def test_a_task_that_holds_a_permit_may_wait_for_the_reply_to_a_finish(busy: Session) -> None:
    busy.end_handler()
    busy.sent()

    busy.offer(limited=True)

    assert busy.sent() == []


INTERRUPTIONS: dict[str, Callable[[Session, dict[str, str]], None]] = {
    "drain": lambda session, item: session.protocol.drain(),
    "pause": lambda session, item: session.protocol.pause(True),
    "reconnect": lambda session, item: session.connect(),
    "node drain": lambda session, item: session.receive({"type": "drain"}),
    "cancel": lambda session, item: session.receive({"type": "cancel", **item, "reason": "REQUESTED"}),
}


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_a_task_that_was_started_ahead_is_released_unrun(busy: Session, interruption: str) -> None:
    ahead = busy.offer(started=True)

    INTERRUPTIONS[interruption](busy, ahead)
    busy.end_handler()

    messages = {message["type"]: message for message in busy.sent()}
    assert messages["release"]["items"] == [ahead | {"unstarted": True}]
    assert not busy.has_run(ahead)
    busy.answer(messages["finish"], "COMMITTED")
    assert not busy.protocol.slots.idle
    busy.answer(messages["release"], "RELEASED")
    assert busy.protocol.slots.idle


def test_the_release_of_a_started_task_is_resent_after_a_reconnect(busy: Session) -> None:
    ahead = busy.offer(started=True)
    busy.now += TOO_LONG_SECONDS
    busy.sent()

    busy.connect()

    releases = [message["items"] for message in busy.sent() if message["type"] == "release"]
    assert releases == [[ahead | {"unstarted": True}]]


def test_a_paused_worker_has_no_reserve(busy: Session) -> None:
    busy.protocol.pause(True)

    busy.sent()

    assert busy.resizes[-1] == (0, 0)


def test_the_reserve_does_not_exceed_max_starts() -> None:
    session = Session(max_starts=51)
    session.run_short_tasks()
    session.occupy_slot()

    finish, _ = finish_with_successor(session)

    assert "next" not in finish["items"][0]
    session.answer(finish, "COMMITTED")
    assert session.sent() == []


def test_an_explicit_prefetch_keeps_its_reservations_and_starts_them_with_a_finish() -> None:
    session = Session(capacity=2, keeps_reserve=False)
    session.occupy_slot()
    reserved = session.offer()
    session.now += 1
    assert session.sent() == []

    session.end_handler()

    assert [message["items"][0]["next"] for message in session.sent()] == [reserved]


def reconnect_holding(session: Session, *items: dict[str, str]) -> list[Message]:
    session.connect(held=[{**item, "task_id": "t", "state": "RUNNING", "lease_until": LEASE_UNTIL} for item in items])
    return session.sent()


@pytest.mark.smoke
def test_a_missed_offer_is_returned_but_an_abandoned_attempt_is_not() -> None:
    session = Session()
    abandoned, missed = session.offer(started=True), {"attempt_id": "f" * 32, "fencing_token": "1"}
    session.protocol.report(session.executed[0], None)

    for _ in range(2):  # The first release is lost too.
        (release,) = reconnect_holding(session, abandoned, missed)
        assert release["items"] == [{**missed, "unstarted": True}]
    session.answer(release, "RELEASED")

    assert session.protocol.idle
