"""Connections come and go; what started goes on."""

import json
import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from orbit_sdk import Worker, WorkerRefused
from orbit_sdk.credentials import Credentials, QueueNames
from orbit_sdk.errors import UnverifiableResponse
from tasks_app.states import TaskState
from tests.sdk.fake_node import CUT, CUT_AFTER, QUEUE, UNAVAILABLE, FakeNode, Held, running_node
from tests.sdk.worker.running import MakeWorker, holding, run
from tests.support import wire


def assert_runs_once(node: FakeNode, worker: Worker) -> None:
    holding(worker).set()
    attempt = node.submit()
    with worker:
        assert node.report_of(attempt).result == "1"


@pytest.mark.parametrize("how", [CUT, CUT_AFTER])
def test_a_start_whose_answer_was_lost_is_repeated_and_runs_once(node: FakeNode, worker: Worker, how: str) -> None:
    node.script["start"].append(how)

    assert_runs_once(node, worker)
    assert node.connections == 2
    assert node.hellos[1].session_id == node.session_id


@pytest.mark.parametrize("how", [CUT, CUT_AFTER])
@pytest.mark.parametrize("resumed", [True, False])
def test_a_finish_whose_answer_was_lost_is_repeated_on_the_next_connection(
    node: FakeNode, worker: Worker, how: str, resumed: bool
) -> None:
    holding(worker).set()
    node.script["finish"].append(how)
    node.resume = resumed

    attempt = node.submit()
    with worker:
        node.wait(lambda: node.connections == 2 and not worker.running and node.of_kind(wire.Finish))

    assert node.report_of(attempt).result == "1"


ENDS: dict[str, Callable[[FakeNode], object]] = {
    "cut": FakeNode.cut,
    "garbage": lambda node: node.push('{"type":"started","re":99,"items":[]}'),
    **{str(code): lambda node, code=code: node.close_with(code) for code in (1012, 1001, 1011, 4408, 4429)},
}


@pytest.mark.parametrize(("end", "resumed"), [*((end, True) for end in ENDS), ("cut", False)])
def test_a_running_attempt_continues_over_a_new_connection_and_is_renewed_at_once(
    node: FakeNode, worker: Worker, end: str, resumed: bool
) -> None:
    release = holding(worker)
    node.resume = resumed

    attempt = node.submit()
    with worker:
        node.wait(lambda: worker.running)
        ENDS[end](node)
        node.wait(lambda: node.of_kind(wire.Renew), "a renewal right after the new welcome")
        release.set()
        assert node.report_of(attempt).result == "1"

    assert node.connections == 2


@pytest.mark.smoke
def test_a_report_made_while_the_connection_was_down_is_sent_later(node: FakeNode, worker: Worker) -> None:
    release = holding(worker)

    attempt = node.submit()
    with worker:
        node.wait(lambda: worker.running)
        node.handshake_status.extend([503, 503])
        node.cut()
        node.wait(lambda: not node.handshake_status)
        release.set()
        assert node.report_of(attempt).result == "1"


@pytest.mark.parametrize("still_held", [True, False])
def test_after_a_reconnect_a_reservation_is_started_only_if_the_session_still_holds_it(
    node: FakeNode, make_worker: MakeWorker, still_held: bool
) -> None:
    worker = make_worker(concurrency=1, prefetch=2)
    release = holding(worker)

    first, second = node.submit(), node.submit()
    with worker:
        node.wait(lambda: worker.running)
        if not still_held:
            del node.held[second]
        node.cut()
        node.wait(lambda: node.connections == 2)
        release.set()
        third = node.submit()
        expected = [first, second, third] if still_held else [first, third]
        assert {node.report_of(attempt).result for attempt in expected} == {"1"}

    assert node.attempts_in(wire.Start) == expected


def test_what_the_session_holds_and_the_worker_does_not_know(
    node: FakeNode, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    release = holding(worker)
    reserved, running = "e" * 32, "0" * 32  # The second is older than the last offer, so it may have run.

    attempt = node.submit()
    with caplog.at_level(logging.WARNING, "orbit_sdk.worker"), worker:
        node.wait(lambda: worker.running)
        for name, state in ((reserved, TaskState.RESERVED), (running, TaskState.RUNNING)):
            node.all[name] = node.held[name] = Held(name, 3, "d" * 32, state)
        node.cut()
        node.wait(lambda: node.of_kind(wire.Release))
        release.set()
        node.report_of(attempt)
        del node.held[running]

    (message,) = node.of_kind(wire.Release)
    assert [(item.attempt_id, item.ref.fencing_token) for item in message.items] == [(reserved, 3)]
    assert any("was abandoned" in record.message and running in record.message for record in caplog.records)


def test_an_unavailable_database_is_asked_again_on_the_same_connection(node: FakeNode, worker: Worker) -> None:
    node.script["start"].append(UNAVAILABLE)
    node.script["finish"].extend([UNAVAILABLE, UNAVAILABLE])

    assert_runs_once(node, worker)
    assert node.connections == 1
    assert len(node.of_kind(wire.Start)) == 2
    assert len(node.of_kind(wire.Finish)) == 3


def test_a_renewal_that_the_database_could_not_take_is_repeated(node: FakeNode, worker: Worker) -> None:
    node.lease_ms = 1500
    node.script["renew"].append(UNAVAILABLE)

    report = run(node, worker, lambda ctx, payload: node.wait(lambda: len(node.of_kind(wire.Renew)) >= 2))

    assert (report.outcome, node.connections) == ("SUCCEEDED", 1)


def test_a_lost_lease_is_learned_after_the_reconnect(node: FakeNode, worker: Worker) -> None:
    reasons: list[str | None] = []
    worker.handler("h")(lambda ctx, payload: ctx.wait_cancelled(10) and reasons.append(ctx.cancel_reason))

    attempt = node.submit()
    with worker:
        node.wait(lambda: worker.running)
        node.lose(attempt)
        node.cut()
        node.wait(lambda: reasons == ["LEASE_LOST"])

    assert node.all[attempt].report is None


def test_a_session_that_was_taken_over_is_not_fought_for(node: FakeNode, worker: Worker) -> None:
    holding(worker).set()

    with worker:
        node.wait(lambda: node.connections == 1)
        node.close_with(4409)
        node.wait(lambda: node.connections == 2)

    assert node.hellos[1].session_id is None


def test_a_node_that_goes_down_is_left_when_nothing_runs_any_more(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker(concurrency=1, prefetch=2)
    release = holding(worker)

    first, second = node.submit(), node.submit()
    with worker:
        node.wait(lambda: worker.running)
        node.push(wire.drain())
        node.wait(lambda: node.of_kind(wire.Release), "what has not started is let go")
        release.set()
        node.report_of(first)
        node.wait(lambda: node.connections == 2, "and the worker connects elsewhere")

    assert node.attempts_in(wire.Start) == [first]
    assert node.attempts_in(wire.Release) == [second]


def test_a_server_that_is_not_there_yet_is_waited_for(node: FakeNode, worker: Worker) -> None:
    node.handshake_status.extend([503, 502, 404])

    assert_runs_once(node, worker)


# -- What there is no coming back from


def refusal_of(worker: Worker) -> str:
    holding(worker)
    with pytest.raises(WorkerRefused) as refusal:
        worker.start().join(10)
    return str(refusal.value)


@pytest.mark.parametrize("code", [400, 401, 403, 4401, 4403])
def test_a_refused_handshake_or_hello_ends_the_worker(node: FakeNode, worker: Worker, code: int) -> None:
    (node.handshake_status if code < 1000 else node.close_at_hello).append(code)

    refusal = refusal_of(worker).replace(node.url, "")

    assert str(code) in refusal and "orbit_test_token" not in refusal


def test_a_protocol_error_again_and_again_ends_the_worker(node: FakeNode, worker: Worker) -> None:
    node.close_at_hello.extend([4400] * 5)

    assert "4400" in refusal_of(worker)
    assert len(node.hellos) == 3


def test_errors_in_the_handshake_cost_the_worker_no_feature(node: FakeNode, worker: Worker) -> None:
    node.close_at_hello.extend([4400, 4400])

    assert_runs_once(node, worker)

    hello = node.hellos[-1]
    assert (hello.inquiries, hello.late_results, hello.logs, hello.start_on_offer) == (True, True, True, True)


@pytest.mark.parametrize("reason", ["is not a known field", "this server has version 1.0.0; upgrade the server"])
def test_a_worker_waits_for_the_upgrade_of_an_older_server(
    node: FakeNode, worker: Worker, caplog: pytest.LogCaptureFixture, reason: str
) -> None:
    node.handshake_status.append(503)  # An outage that was logged must not hide the advice.
    node.hello_errors.extend([f"min_server_version: {reason}"] * 3)

    assert_runs_once(node, worker)

    assert caplog.text.count("upgrade the server") == 1


def test_a_rotated_token_is_taken_up(node: FakeNode, tmp_path: Path) -> None:
    path = tmp_path / "credentials.json"

    def write(token: str) -> None:
        path.write_text(json.dumps({"url": node.url, "token": token, "queues": {"reports": QUEUE}}))

    write("old")
    worker = Worker.from_credentials_file(path, queues=["reports"])
    release = holding(worker)
    attempt = node.submit()
    with worker:
        node.wait(lambda: worker.running)
        write("new")
        node.close_with(4401)
        node.wait(lambda: node.connections == 2)
        release.set()
        assert node.report_of(attempt).result == "1"

    assert node.authorizations == ["Bearer old", "Bearer new"]


# -- Draining


def test_draining_lets_go_of_reservations_and_waits_for_what_runs(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker(concurrency=1, prefetch=3)
    release = holding(worker)

    first, *others = (node.submit() for _ in range(3))
    worker.start()
    node.wait(lambda: worker.running)
    worker.stop()
    node.wait(lambda: node.of_kind(wire.Drain))
    assert worker.running == 1
    release.set()
    left = worker.join(10)

    assert left == 0
    assert node.report_of(first).result == "1"
    assert all(node.all[attempt].report is None for attempt in others)


@pytest.mark.parametrize(("drain_timeout", "stops"), [(0.2, 1), (600, 2)])
def test_draining_ends_at_its_time_out_or_a_second_stop_and_says_what_was_left(
    node: FakeNode, make_worker: MakeWorker, drain_timeout: float, stops: int
) -> None:
    worker = make_worker(drain_timeout=drain_timeout)
    release = holding(worker)

    node.submit()
    worker.start()
    node.wait(lambda: worker.running)
    for _ in range(stops):
        worker.stop()

    assert worker.join(10) == 1
    release.set()


def test_a_drain_continues_over_a_new_connection(node: FakeNode, worker: Worker) -> None:
    release = holding(worker)

    attempt = node.submit()
    worker.start()
    node.wait(lambda: worker.running)
    worker.stop()
    node.wait(lambda: node.of_kind(wire.Drain))
    node.cut()
    node.wait(lambda: len(node.of_kind(wire.Drain)) == 2)
    release.set()

    assert worker.join(10) == 0
    assert node.report_of(attempt).result == "1"


def test_an_idle_worker_leaves_although_the_node_waits_for_somebody(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker(drain_timeout=600)
    holding(worker)

    worker.start()
    node.wait(lambda: node.connections == 1)
    node.held["f" * 32] = node.all["f" * 32] = Held("f" * 32, 1, "d" * 32, TaskState.RUNNING)
    worker.stop()

    assert worker.join(10) == 0


def test_a_worker_without_a_connection_leaves_at_once(make_worker: MakeWorker, node: FakeNode) -> None:
    worker = make_worker(drain_timeout=600)
    holding(worker)
    node.handshake_status.extend([503] * 1000)

    worker.start()
    node.wait(lambda: node.authorizations)
    worker.stop()

    assert worker.join(10) == 0


def test_pausing_takes_no_new_tasks_until_it_is_resumed(node: FakeNode, worker: Worker) -> None:
    holding(worker).set()

    with worker:
        node.wait(lambda: node.connections == 1)
        worker.pause()
        node.wait(lambda: node.capacity == 0)
        attempt = node.submit()
        assert attempt not in node.all
        worker.resume()
        assert node.report_of(attempt).result == "1"


def test_a_worker_can_be_started_again(node: FakeNode, worker: Worker) -> None:
    holding(worker).set()
    for _ in range(2):
        attempt = node.submit()
        with worker:
            node.report_of(attempt)

    assert [hello.session_id for hello in node.hellos] == [None, None]


@pytest.mark.parametrize("what", [CUT, CUT_AFTER, UNAVAILABLE])
def test_a_step_whose_answer_was_lost_is_reported_again(node: FakeNode, worker: Worker, what: str) -> None:
    done: list[int] = []
    worker.handler("order", steps=True)(lambda ctx, payload: ctx.using(once=True).step("charge", done.append, 1))
    node.script["step"].append(what)
    attempt = node.submit("order")
    with worker:
        node.report_of(attempt)
    assert done == [1]
    events = [item.event.value for item in node.recorded]
    assert events[-1] == "DONE" and set(events[:-1]) == {"BEGUN"}


@pytest.mark.parametrize(
    "response",
    [(403, "<h1>Forbidden</h1>"), (403, '{"error": {"message": "denied"}}'), (401, ""), (400, "[]"), (302, "")],
)
def test_a_proxys_response_does_not_end_the_worker(node: FakeNode, worker: Worker, response: tuple[int, str]) -> None:
    node.proxy_responses.extend([response] * 2)

    assert_runs_once(node, worker)
    assert not node.proxy_responses


def test_a_worker_passes_over_listed_nodes_that_do_not_serve_it(node: FakeNode, worker: Worker) -> None:
    node.handshake_status.extend([503] * 100)
    with running_node() as other:
        worker.find_nodes = lambda: [node.url, other.url]

        assert_runs_once(other, worker)


def test_the_lookup_of_a_queue_outlasts_a_proxys_response(node: FakeNode, make_worker: MakeWorker) -> None:
    responses = [UnverifiableResponse("the content type is text/html", status=403)]

    def lookup(name: str) -> dict[str, str]:
        if responses:
            raise responses.pop()
        return {name: QUEUE}

    credentials = Credentials(node.url, "token", QueueNames({}, lookup))

    assert make_worker(credentials=credentials, queues=["reports"]).queue_ids == [QUEUE]
