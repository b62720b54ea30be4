"""An operator can see how a handler ended after its task had become UNKNOWN."""

import threading
from collections.abc import Iterator
from dataclasses import replace

import pytest

from orbit_sdk import OrbitClient, SubmitTask, TaskState, Worker
from tests.support.fixtures import RunningOrbit, Site
from tests.support.link import SilentLink
from tests.support.waiting import eventually
from tests.workers_app.nodes import serving


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    short = {"ORBIT_LEASE_MS": "2000", "ORBIT_RESERVATION_MS": "1500", "ORBIT_SCAN_CYCLE_MS": "500"}
    with serving(orbit_site, **short, ORBIT_FINISH_GRACE_MS="300") as running:
        yield running


def test_a_stuck_handler_that_returns_leaves_its_result_as_evidence(
    orbit: OrbitClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.stuck.GRACE_SECONDS", 0.1)
    queue_id, bank_answers = orbit.create_queue("late-reports").queue_id, threading.Event()
    worker = Worker.from_credentials(orbit.credentials, queues=[queue_id], concurrency=1)
    worker.handler("charge")(lambda ctx, payload: bank_answers.wait(60) and "R-77")
    worker.handler("next")(lambda ctx, payload: None)
    task_id = orbit.submit_task("late", SubmitTask(queue_id, "charge", None, attempt_timeout_ms=1000)).task_id
    next_id = orbit.submit_task("next", SubmitTask(queue_id, "next", None)).task_id

    with worker:
        assert orbit.wait_task(task_id, timeout=30).state is TaskState.UNKNOWN
        assert orbit.wait_task(next_id, timeout=30).state is TaskState.SUCCEEDED  # in the stuck handler's slot
        bank_answers.set()
        late = eventually(lambda: next(orbit.task_attempts(task_id)).late_report, 30)

    assert (late.outcome, late.result) == ("SUCCEEDED", "R-77")
    assert orbit.get_task(task_id).state is TaskState.UNKNOWN


def test_the_evidence_survives_a_network_outage(
    orbit: OrbitClient, orbit_server: RunningOrbit, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("orbit_sdk.worker.stuck.GRACE_SECONDS", 0.1)
    queue_id, bank_answers = orbit.create_queue("outage").queue_id, threading.Event()
    task_id = orbit.submit_task("outage", SubmitTask(queue_id, "charge", None, attempt_timeout_ms=1000)).task_id

    def has_logged(event: str) -> bool:
        return any(getattr(record, "orbit_event", None) == event for record in caplog.records)

    with SilentLink(orbit_server.server.port) as link:
        worker = Worker.from_credentials(replace(orbit.credentials, url=link.url), queues=[queue_id])
        worker.handler("charge")(lambda ctx, payload: bank_answers.wait(60) and "R-77")
        with worker:
            assert orbit.wait_task(task_id, timeout=30).state is TaskState.UNKNOWN
            eventually(lambda: has_logged("stuck"), 30)
            link.fall_silent()
            bank_answers.set()
            eventually(lambda: has_logged("result_discarded"), 30)
            link.reset()
            late = eventually(lambda: next(orbit.task_attempts(task_id)).late_report, 30)

    assert (late.outcome, late.result) == ("SUCCEEDED", "R-77")
