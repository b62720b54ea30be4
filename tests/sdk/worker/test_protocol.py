"""The worker's protocol core: texts and moments in, texts out, no socket and no clock."""

from typing import Any

import pytest

from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.connection import HEARTBEAT_SECONDS, SILENCE_SECONDS_MAX
from orbit_sdk.worker.session.messages import Profile, ProtocolViolation
from orbit_sdk.worker.session.protocol import WorkerProtocol
from tasks_app.rules.attempt_items import Answer, Result
from tasks_app.states import Policy, TaskState
from tests.sdk.fake_node import NOW_US, QUEUE, welcome
from tests.support import wire

DONE = Report("SUCCEEDED")


class Talk:
    """A protocol that was welcomed, with the server's side written by hand. It is also the protocol's host."""

    def __init__(self, *, concurrency: int = 4, capacity: int | None = None, policy: Policy = Policy.AGED) -> None:
        self.executed: list[Attempt] = []
        self.cancelled: list[tuple[str, str]] = []
        self.notes: list[str] = []
        self.policy = policy
        self.core = WorkerProtocol(Profile("w", concurrency, capacity or concurrency, [QUEUE], [("h", "v1")]), self)
        self.now = 1000.0
        self.connect()

    def execute(self, attempt: Attempt) -> None:
        self.executed.append(attempt)

    def cancel(self, attempt: Attempt, reason: str) -> None:
        self.cancelled.append((attempt.attempt_id, reason))

    def log_event(self, event: str, **fields: Any) -> None:
        self.notes.append(event)

    def connect(self) -> None:
        assert isinstance(wire.parse_client_message(self.core.connected(self.now)), wire.Hello)
        self.hear(welcome(namespace_policy=self.policy))

    def hear(self, text: str) -> None:
        self.core.receive(text, self.now)

    def say(self, kind: type = object) -> list[Any]:
        """What is sent now, read by the server's own reader."""
        messages = [wire.parse_client_message(text) for text in self.core.frames(self.now)]
        return [message for message in messages if isinstance(message, kind)]

    def offer(self, number: int, **more: Any) -> str:
        attempt_id = f"{number:032x}"
        self.hear(wire.offer_of(attempt_id=attempt_id, policy=self.policy, **more))
        return attempt_id

    def start(self, offers: int = 1, **more: Any) -> list[Attempt]:
        """Offer some tasks and answer every start with STARTED. Returns those that run."""
        for number in range(offers):
            self.offer(number, **more)
        for message in self.say():
            self.answer(message, Answer.STARTED)
        return self.executed

    def answer(self, message: Any, answer: Answer, words: str | None = None) -> None:
        """The same answer to each item of a start, renew or finish."""
        values = {"lease_until": NOW_US, "state": TaskState.SUCCEEDED, "revision": 3, "message": words}
        items = [Result(item.attempt_id, answer, **values) for item in message.items]
        self.hear(wire.answer(f"{type(message).__name__.lower()}ed", re=message.seq, items=items))

    def unavailable(self, message: Any) -> None:
        self.hear(wire.error(code="UNAVAILABLE", message="m", re=message.seq))


@pytest.fixture
def talk() -> Talk:
    return Talk()


@pytest.fixture
def attempt(talk: Talk) -> Attempt:
    """One that has just started."""
    return talk.start()[0]


def test_nothing_runs_before_started(talk: Talk) -> None:
    attempt_id = talk.offer(1)
    (start,) = talk.say()

    assert talk.executed == []
    talk.answer(start, Answer.STARTED)
    assert [attempt.attempt_id for attempt in talk.executed] == [attempt_id]


def test_a_hundred_offers_are_started_in_two_messages() -> None:
    talk = Talk(concurrency=100)
    for number in range(100):
        talk.offer(number)

    assert [len(message.items) for message in talk.say()] == [64, 36]


def test_only_what_can_run_at_once_is_started() -> None:
    talk = Talk(concurrency=2, capacity=5)
    running = talk.start(5)
    assert len(running) == 2
    assert talk.say() == []
    talk.core.report(running[0], DONE)
    (finish,) = talk.say()
    assert [item.next.attempt_id for item in finish.items] == [f"{2:032x}"]


def test_a_start_that_waits_for_its_answer_occupies_a_slot() -> None:
    talk = Talk(concurrency=1, capacity=2)
    talk.offer(1)
    talk.offer(2)

    assert len(talk.say()) == 1
    assert talk.say() == []


def test_reports_that_are_ready_together_leave_together() -> None:
    talk = Talk(concurrency=70)
    for attempt in talk.start(70):
        talk.core.report(attempt, DONE)

    assert [len(message.items) for message in talk.say()] == [64, 6]


def test_messages_in_flight_stay_below_what_a_connection_may_have() -> None:
    talk = Talk(concurrency=1000)
    sent = 0
    for number in range(200):
        talk.offer(number)
        sent += len(talk.say())

    assert 16 <= sent <= 64


def test_a_renewal_is_due_every_third_of_the_lease(talk: Talk, attempt: Attempt) -> None:
    moments = []
    for _ in range(60):
        talk.now += 0.5
        for renew in talk.say(wire.Renew):
            moments.append(talk.now)
            talk.answer(renew, Answer.RENEWED)

    assert len(moments) == 3
    assert all(9.5 <= later - earlier <= 12.5 for earlier, later in zip([1000.0, *moments], moments, strict=False))


def test_a_thousand_leases_are_renewed_64_at_a_time() -> None:
    talk = Talk(concurrency=130)
    talk.start(130)
    talk.now += 11

    assert [len(message.items) for message in talk.say(wire.Renew)] == [64, 64, 2]


def test_a_report_that_waits_for_the_database_keeps_its_lease(talk: Talk, attempt: Attempt) -> None:
    talk.core.report(attempt, DONE)
    (finish,) = talk.say()
    talk.unavailable(finish)
    talk.now += 11

    assert {type(message) for message in talk.say()} == {wire.Renew, wire.Finish, wire.Heartbeat}


def test_a_lost_renewal_of_a_reported_attempt_decides_nothing(talk: Talk, attempt: Attempt) -> None:
    talk.now += 11
    (renew,) = talk.say(wire.Renew)
    talk.core.report(attempt, DONE)
    (finish,) = talk.say()
    talk.answer(renew, Answer.LOST)
    talk.answer(finish, Answer.COMMITTED)

    assert talk.cancelled == []
    assert "lease_lost" not in talk.notes
    assert talk.core.slots.idle


@pytest.mark.parametrize(
    ("answer", "note"),
    [(Answer.COMMITTED, "task_ended"), (Answer.ALREADY, "task_ended"), (Answer.LOST, "result_discarded")],
)
def test_committed_already_and_lost_end_an_attempt(talk: Talk, attempt: Attempt, answer: Any, note: str) -> None:
    talk.core.report(attempt, DONE)
    (finish,) = talk.say()
    talk.answer(finish, answer)

    assert talk.core.slots.idle and talk.notes[-1] == note


def test_a_cancel_that_overtakes_the_answer_to_start_is_not_lost(talk: Talk) -> None:
    attempt_id = talk.offer(1)
    (start,) = talk.say()
    talk.hear(wire.cancel(attempt_id=attempt_id, reason=wire.CancelReason.REQUESTED))
    talk.answer(start, Answer.STARTED)

    assert talk.cancelled == [(attempt_id, "REQUESTED")]


def test_a_revoke_of_a_start_under_way_is_left_to_the_answer(talk: Talk) -> None:
    attempt_id = talk.offer(1)
    (start,) = talk.say()
    talk.hear(wire.revoke(attempt_id=attempt_id, reason=wire.RevokeReason.YIELDED))
    talk.answer(start, Answer.STARTED)

    assert [attempt.attempt_id for attempt in talk.executed] == [attempt_id]


# -- Leases by the worker's own count


def test_a_lease_is_counted_from_when_its_renewal_was_sent(talk: Talk, attempt: Attempt) -> None:
    talk.now += 11  # 1011
    (message,) = talk.say(wire.Renew)
    talk.now += 9  # the answer comes at 1020: the lease ends at 1041, not at 1050
    talk.answer(message, Answer.RENEWED)

    talk.core.expire(1040.9)
    assert talk.cancelled == []
    talk.core.expire(1041.0)
    talk.core.expire(1042.0)
    assert talk.cancelled == [(attempt.attempt_id, "LEASE_LOST")]


@pytest.mark.parametrize("answer", [Answer.LOST, Answer.INVALID])
def test_an_outcome_after_a_lost_lease_is_sent_once_as_evidence(talk: Talk, attempt: Attempt, answer: Answer) -> None:
    talk.now += 11
    talk.answer(*talk.say(wire.Renew), Answer.LOST)
    talk.core.report(attempt, DONE)

    (finish,) = talk.say(wire.Finish)
    talk.answer(finish, answer, "no")

    assert [item.attempt_id for item in finish.items] == [attempt.attempt_id]
    assert talk.notes.count("result_discarded") == 1
    assert talk.core.slots.idle and talk.core.slots.free == 4 and talk.say() == []


@pytest.mark.parametrize("was_sent", [False, True], ids=["not sent", "not acknowledged"])
def test_a_late_outcome_survives_reconnects_until_it_is_acknowledged(talk: Talk, attempt: Attempt, was_sent: bool):
    talk.core.abandon(attempt)
    talk.core.report_late(attempt, DONE)
    if was_sent:
        talk.say()
    talk.core.disconnected()

    talk.connect()
    (finish,) = talk.say(wire.Finish)
    talk.answer(finish, Answer.LOST)
    talk.core.disconnected()
    talk.connect()

    assert [item.attempt_id for item in finish.items] == [attempt.attempt_id]
    assert talk.say(wire.Finish) == []


def test_a_handler_that_stopped_for_its_lost_lease_sends_nothing(talk: Talk, attempt: Attempt) -> None:
    talk.now += 11
    talk.answer(*talk.say(wire.Renew), Answer.LOST)
    talk.core.report(attempt, Report("CANCELED"))

    assert talk.say(wire.Finish) == []


def test_a_lost_renewal_of_an_attempt_whose_process_died_costs_no_slot(talk: Talk, attempt: Attempt) -> None:
    talk.now += 11
    (message,) = talk.say(wire.Renew)
    talk.core.report(attempt, None)
    talk.answer(message, Answer.LOST)

    assert talk.say() == []


def test_a_lease_runs_out_without_a_connection_and_the_report_is_sent_all_the_same(
    talk: Talk, attempt: Attempt
) -> None:
    talk.core.disconnected()
    talk.now += 30
    talk.core.expire(talk.now)
    assert talk.cancelled == [(attempt.attempt_id, "LEASE_LOST")]

    talk.core.report(attempt, DONE)
    talk.connect()
    (finish,) = talk.say(wire.Finish)
    talk.answer(finish, Answer.COMMITTED)
    assert "result_discarded" not in talk.notes
    assert talk.core.slots.idle


def test_a_handler_that_stopped_for_a_lease_which_the_server_still_held_has_not_failed(
    talk: Talk, attempt: Attempt
) -> None:
    talk.now += 30
    talk.core.expire(talk.now)
    talk.core.report(attempt, Report("CANCELED"))
    (finish,) = talk.say(wire.Finish)
    talk.answer(finish, Answer.INVALID, "no")

    assert talk.notes[-1] == "left_to_its_lease"
    assert not talk.say(wire.Finish)


def test_no_lease_is_counted_further_than_the_attempts_time_out_and_the_grace(talk: Talk) -> None:
    (attempt,) = talk.start(attempt_timeout_ms=2000)
    talk.core.expire(talk.now + 6.9)
    assert talk.cancelled == []
    talk.core.expire(talk.now + 7)
    assert talk.cancelled == [(attempt.attempt_id, "LEASE_LOST")]


@pytest.mark.parametrize(("policy", "order"), [(Policy.STRICT, [4, 1, 3]), (Policy.AGED, [0, 1, 2])])
def test_offers_start_by_priority_only_where_it_is_strict_and_else_as_they_came(
    policy: Policy, order: list[int]
) -> None:
    talk = Talk(concurrency=3, capacity=9, policy=policy)
    for number, priority in enumerate([0, 5, 0, 5, 9, 5]):
        talk.offer(number, priority=priority)

    (start,) = talk.say()
    assert [int(item.attempt_id, 16) for item in start.items] == order


def test_a_heartbeat_is_due_every_ten_seconds(talk: Talk) -> None:
    assert talk.say() == []
    talk.now += HEARTBEAT_SECONDS
    assert [type(message) for message in talk.say()] == [wire.Heartbeat]
    assert talk.say() == []


def test_a_silent_server_is_noticed_while_the_leases_can_still_be_renewed(talk: Talk) -> None:
    assert not talk.core.connection.is_silent(talk.now + SILENCE_SECONDS_MAX)
    assert talk.core.connection.is_silent(talk.now + SILENCE_SECONDS_MAX + 1)
    assert talk.core.connection.is_silent(talk.now + talk.core.leases.lease_seconds * 3 / 4)


def test_a_refused_message_is_repeated_later_and_later(talk: Talk) -> None:
    talk.offer(1)
    (start,) = talk.say()
    waits = []
    for _ in range(4):
        talk.unavailable(start)
        began = talk.now
        while not (starts := talk.say(wire.Start)):
            talk.now += 0.01
            assert talk.now - began < 60
        (start,) = starts
        waits.append(round(talk.now - began, 1))

    assert waits == [0.2, 0.4, 0.8, 1.6]


def test_a_resize_that_the_server_could_not_take_is_repeated(talk: Talk) -> None:
    talk.core.pause(True)
    (resize,) = talk.say()
    talk.unavailable(resize)
    talk.now += 1

    assert [message.capacity for message in talk.say()] == [0]


def test_progress_in_a_loop_is_sent_about_once_a_second(talk: Talk, attempt: Attempt) -> None:
    sent = []
    for step in range(101):  # ten seconds, which the percentage counts in tenths
        talk.core.progress(attempt, (step, None))
        for renew in talk.say(wire.Renew):
            sent.append(renew.items[0].percent)
            talk.answer(renew, Answer.RENEWED)
        assert step - sent[-1] <= 11
        talk.now += 0.1

    assert sent[0] == 0 and len(sent) <= 12


def test_the_last_progress_is_committed_before_the_result_is_sent(talk: Talk, attempt: Attempt) -> None:
    talk.core.progress(attempt, (1, None))
    (first,) = talk.say(wire.Renew)
    talk.answer(first, Answer.RENEWED)
    talk.core.progress(attempt, (100, None))
    talk.core.report(attempt, Report("SUCCEEDED"))

    (last,) = talk.say()
    assert last.items[0].percent == 100
    talk.answer(last, Answer.RENEWED)
    assert len(talk.say(wire.Finish)) == 1


def test_a_progress_that_was_not_taken_does_not_lose_the_lease(talk: Talk, attempt: Attempt) -> None:
    talk.core.progress(attempt, (1, None))
    (renew,) = talk.say()
    talk.answer(renew, Answer.RENEWED, "too long")

    assert "progress_refused" in talk.notes
    assert talk.cancelled == []


def test_an_unknown_message_of_a_newer_server_is_ignored(talk: Talk) -> None:
    talk.hear('{"type":"weather","sunny":true}')

    assert talk.notes[-1] == "unknown_message"


BROKEN = ['{"type":"offer"}', '{"type":"cancel"}', '{"type":"welcome"}', '{"type":"offer","type":"offer"}']


@pytest.mark.parametrize("text", ["", "[]", "{}", "null", '{"type":"started","re":1,"items":[]}', *BROKEN])
def test_what_is_no_message_ends_the_connection(talk: Talk, text: str) -> None:
    with pytest.raises(ProtocolViolation):
        talk.hear(text)


@pytest.mark.parametrize("numbers", [[], [2], [1, 1]])
def test_an_answer_that_does_not_fit_its_question_ends_the_connection(talk: Talk, numbers: list[int]) -> None:
    items = [Result(f"{number:032x}", Answer.STARTED, NOW_US) for number in numbers]
    talk.offer(1)
    (start,) = talk.say()

    with pytest.raises(ProtocolViolation):
        talk.hear(wire.answer("started", re=start.seq, items=items))
