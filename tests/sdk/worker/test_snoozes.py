"""What a worker reports after `Snooze`, and what it does with its prefetched tasks."""

import asyncio
import json
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from orbit_sdk import ConfigError, Snooze, SubmitTask
from orbit_sdk.contract.worker_frames import encode
from orbit_sdk.testing import InMemoryOrbit, run_handler
from orbit_sdk.worker.handling.handlers import Handlers
from orbit_sdk.worker.outcomes import Report
from tests.support import wire
from tests.support.in_turn import in_turn
from tests.support.sdk.worker_session import Session

HOLD = Report("WAITING", snooze_ms=5000, hold="queue")


def refuse():
    raise Snooze(5, hold="queue")


def test_after_takes_durations_times_and_headers():
    assert {Snooze(after).after_ms for after in (90, 90.0, " 90 ", "90.0", timedelta(seconds=90))} == {90_000}
    assert Snooze(-1).after_ms == Snooze("Sunday, 06-Nov-94 08:49:37 GMT").after_ms == 0
    later = datetime.now(UTC) + timedelta(days=3)
    for after in (later, format_datetime(later, usegmt=True), later.ctime()):
        assert round(Snooze(after).after_ms / 3_600_000) == 72


@in_turn("after", [None, True, "", "soon", float("nan"), float("inf"), datetime.fromisoformat("2030-01-01")])
def test_an_invalid_time_is_refused(after):
    with pytest.raises(ConfigError, match="Snooze: after must"):
        Snooze(after)


def test_an_invalid_hold_is_refused():
    with pytest.raises(ConfigError, match="hold must be"):
        Snooze(1, hold="key")


@in_turn("members", [{"snooze": {"after_ms": -1}}, {"wait": {"children": True}}, {"outcome": "SUCCEEDED"}])
def test_the_node_refuses_an_invalid_snooze(members):
    item = json.loads(encode(HOLD.item("1" * 32, "1"))) | members
    (parsed,) = wire.parse_client_message(json.dumps({"type": "finish", "seq": 1, "items": [item]})).items
    assert "snooze" in parsed.fault.message


@in_turn("return_exceptions", [False, True])
def test_the_snooze_of_a_branch_prevails_and_lets_a_once_step_end(return_exceptions):
    async def workflow(ctx, payload):
        begun, refused = asyncio.Event(), asyncio.Event()

        async def call():
            await begun.wait()
            refused.set()
            refuse()

        async def charge():
            begun.set()
            await refused.wait()
            return await ctx.step("inner", int)

        branches = ctx.wait_for("approved"), ctx.step("call", call), ctx.using(once=True).step("charge", charge)
        await asyncio.gather(*branches, return_exceptions=return_exceptions)

    run = run_handler(workflow, None)
    assert (run.outcome, run.snooze, run.hold, run.steps) == ("WAITING", 5, "queue", {"inner": 0, "charge": 0})


def test_an_inner_step_cannot_undo_a_once_step():
    def workflow(ctx, payload):
        try:
            ctx.using(once=True).step("charge", lambda: ctx.step("mail", refuse))
        finally:
            ctx.step("clean up", str)

    assert run_handler(workflow, None).outcome == "UNKNOWN"


def test_a_step_runs_again_if_its_exception_has_led_to_a_snooze():
    def workflow(ctx, text):
        try:
            return ctx.step("call", int, text)
        except ValueError as error:
            ctx.step("note", str)
            raise Snooze(5) from error

    assert run_handler(workflow, "7", steps=run_handler(workflow, "busy").steps).result == 7


def test_a_task_that_always_snoozes_does_not_keep_the_in_memory_orbit_busy():
    def call(ctx, payload):
        raise Snooze(0)

    orbit, handlers = InMemoryOrbit(queues=["q"]), Handlers()
    handlers.add(call, name="call", version="v1")
    orbit.submit_task("k", SubmitTask("q", "call", None))
    assert 1 < orbit.run_pending(handlers, limit=100) < 100


def test_a_hold_returns_the_offers_of_its_queue_until_the_node_knows_of_it():
    session = Session()
    session.run_short_tasks()
    session.occupy_slot(queue_id="a")
    held = [session.offer(started=True, queue_id="a"), session.offer(queue_id="a")]
    other = session.offer(started=True, queue_id="b")

    session.protocol.report(session.executed[-1], HOLD)
    held.append(session.offer(started=True, queue_id="a"))

    finish, release = session.sent()
    assert [item["attempt_id"] for item in release["items"]] == [item["attempt_id"] for item in held]
    assert session.has_run(other) and not any(map(session.has_run, held))
    session.answer(finish, "COMMITTED", state="SCHEDULED")
    assert session.events[-1][1]["waits_for"] == "5 s (snoozed, hold=queue)"
    session.end_handler()
    assert session.has_run(session.offer(started=True, queue_id="a"))
