"""The replay of a parent repeats no child that has started, on a real server and in the in-memory Orbit."""

import asyncio
import secrets
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from orbit_sdk import App, Config, Fail, RetryPolicy, SubmitTask, Worker
from orbit_sdk.testing import InMemoryOrbit
from tests.support.waiting import eventually

LATER = 3_600_000


@pytest.fixture
def orbit(either_orbit):
    return either_orbit


class Mailing:
    """Runs `body` as a parent, whose children note their payloads in `sent`."""

    def __init__(self, orbit, queue: str, worker: Worker) -> None:
        self.orbit, self.queue, self.worker = orbit, queue, worker
        self.sent: list[object] = []
        self.body: Callable[..., object] = lambda ctx: None
        worker.handler("parent")(lambda ctx, payload: self.body(ctx))
        worker.handler("workflow", steps=True)(lambda ctx, payload: self.body(ctx))
        worker.handler("async workflow", steps=True)(self._await_body)
        worker.handler("mail")(lambda ctx, payload: self.sent.append(payload))

    async def _await_body(self, ctx, payload):
        await self.body(ctx)

    def start(self, handler: str = "parent", until: str = "FAILED") -> str:
        task_id = self.orbit.submit_task(secrets.token_hex(), SubmitTask(self.queue, handler, None)).task_id
        return self.reaches(task_id, until)

    def replay(self, task_id: str, until: str, **options: object) -> str:
        return self.reaches(self.orbit.replay_task(secrets.token_hex(), task_id, **options).task_id, until)

    def reaches(self, task_id: str, state: str) -> str:
        """Wait until the task is in `state`, and nothing else is due."""
        if isinstance(self.orbit, InMemoryOrbit):
            self.orbit.run_pending(self.worker)
        eventually(lambda: self.orbit.get_task(task_id).state == state)
        busy = ("READY", "RESERVED", "RUNNING")
        eventually(lambda: not any(task.state in busy for task in self.orbit.list_tasks(queue=self.queue)))
        return task_id

    def cancel_waiting(self) -> list[str]:
        waiting = [task for task in self.orbit.list_tasks(queue=self.queue) if task.state == "SCHEDULED"]
        for task in sorted(waiting, key=lambda task: task.task_id):
            if (current := self.orbit.get_task(task.task_id)).state == "SCHEDULED":
                self.orbit.cancel_task(task.task_id, current.revision)
        return [task.task_id for task in waiting]


@pytest.fixture
def mailing(orbit, queue) -> Iterator[Mailing]:
    with closing(Worker.from_credentials(orbit.credentials, queues=[orbit.credentials.queue_id(queue)])) as worker:
        mailing = Mailing(orbit, queue, worker)
        if not isinstance(orbit, InMemoryOrbit):
            worker.start()
        yield mailing


def publishing(payloads, *, fails: bool = True, later=(), **options) -> Callable[..., None]:
    def body(ctx) -> None:
        for payload in payloads:
            ctx.publish("mail", payload, delay_ms=LATER if payload in later else None, **options)
        if fails:
            raise Fail("BROKEN", "after the mails")

    return body


@pytest.mark.smoke
@pytest.mark.parametrize("handler", ["parent", "workflow"])
def test_retries_send_only_the_mails_that_are_missing(mailing, handler):
    mailing.body = publishing(range(3))
    first = mailing.start(handler)
    mailing.body = publishing(range(5), retry=RetryPolicy.safe(7))  # A deploy has changed an option too.
    second = mailing.replay(first, "FAILED")
    mailing.body = publishing(range(6), fails=False)
    third = mailing.replay(second, "SUCCEEDED")
    assert sorted(mailing.sent) == list(range(6))
    assert mailing.orbit.task_child_counts(third).succeeded == 6


def test_starting_over_sends_them_again_and_its_retry_does_not(mailing):
    mailing.body = publishing(["a"], key="chosen")
    started_over = mailing.replay(mailing.replay(mailing.start(), "FAILED"), "FAILED", steps=False)
    mailing.replay(started_over, "FAILED")
    assert mailing.sent == ["a", "a"]


def test_a_retry_submits_the_children_that_were_canceled_before_they_started(mailing):
    mailing.body = publishing("abc", later="bc")
    first = mailing.start()
    canceled = mailing.cancel_waiting()
    mailing.body = publishing("abc")
    last = mailing.replay(mailing.replay(first, "FAILED"), "FAILED")
    assert sorted(mailing.sent) == ["a", "b", "c"]
    counts = mailing.orbit.task_child_counts(last)
    assert (counts.total, counts.succeeded) == (3, 3)
    assert all(mailing.orbit.get_task(task_id).replayed_as for task_id in canceled)


def test_a_canceled_child_that_was_replayed_is_not_submitted_again(mailing):
    mailing.body = publishing("a", later="a")
    first = mailing.start()
    (child,) = mailing.cancel_waiting()
    mailing.replay(child, "SUCCEEDED")
    mailing.body = publishing("a")
    mailing.replay(first, "FAILED")
    assert mailing.sent == ["a"]


def test_a_retry_that_publishes_other_children_fails_instead_of_dropping_or_repeating_them(mailing):
    mailing.body = publishing("ab")
    first = mailing.start()
    mailing.body = publishing("xab", fails=False)
    assert mailing.orbit.get_task(mailing.replay(first, "FAILED")).error.code == "STEP_CHANGED"
    assert sorted(mailing.sent) == ["a", "b"]


def test_the_replay_of_a_canceled_gather_submits_the_children_that_never_started(mailing):
    def gathering(later: str) -> Callable[..., object]:
        return lambda ctx: ctx.gather([ctx.child("mail", x, delay_ms=LATER if x in later else None) for x in "abc"])

    mailing.body = gathering(later="bc")
    first = mailing.start("workflow", until="SCHEDULED")
    mailing.cancel_waiting()
    mailing.body = gathering(later="")
    mailing.replay(mailing.reaches(first, "CANCELED"), "SUCCEEDED")
    assert sorted(mailing.sent) == ["a", "b", "c"]


def test_a_retry_repeats_no_child_of_a_branch(mailing):
    async def workflow(ctx):
        order = "ab" if ctx.task.first_task_id is None else "bac"
        await asyncio.gather(*(ctx.apublish("mail", name) for name in order))
        raise Fail("BROKEN", "after the mails")

    mailing.body = workflow
    replay = mailing.replay(mailing.start("async workflow"), "FAILED")
    assert (mailing.orbit.get_task(replay).error.code, sorted(mailing.sent)) == ("BROKEN", ["a", "b", "c"])


def test_a_handler_sends_an_app_task_once_until_it_starts_over(mailing, queue):
    app = App(Config(default_queue=queue), client=mailing.orbit)
    mail = app.task(name="mail", version="v1")(lambda attempt: None)

    def body(ctx):
        mail.apply_async([secrets.token_hex()], timeout=10 + ctx.attempt)
        raise Fail("BROKEN", "after the call")

    mailing.body = body
    retried = mailing.replay(mailing.start("workflow"), "FAILED")
    assert len(mailing.sent) == 1
    mailing.replay(retried, "FAILED", steps=False)
    assert len(mailing.sent) == 2
