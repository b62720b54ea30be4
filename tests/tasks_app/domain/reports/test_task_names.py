"""The metrics and the log name a task's tenant, queue and handler, with a bounded number of series."""

from unittest.mock import Mock

import pytest
from django.db import OperationalError
from prometheus_client import REGISTRY

from tasks_app.contract.rulings import Report
from tasks_app.domain.reports.task_names import names_of
from tasks_app.models import Queue
from tasks_app.observability import task_metrics
from tasks_app.observability.task_metrics import Ended, Names, Recorder, recorder
from tasks_app.states import TaskState
from tests.tasks_app import factories as f


@pytest.fixture(autouse=True)
def nothing_recorded(database: None, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in vars(Recorder()).items():
        monkeypatch.setattr(recorder, name, value)


def ended(names: Names, state: str) -> float | None:
    return REGISTRY.get_sample_value("orbit_tasks_ended_total", {**names._asdict(), "state": state})


def test_outcomes_waits_and_run_times_are_counted_by_name(tenant: f.Tenant, caplog: pytest.LogCaptureFixture):
    queue = Queue.objects.get(pk=tenant.queue_id)
    failed = f.submit(tenant)
    f.finish(f.run_one(tenant), Report.FAILED)
    with pytest.raises(OperationalError):  # An outage delays the records, and loses none.
        recorder.name_waiting(Mock(side_effect=OperationalError))
    recorder.name_waiting(names_of)
    f.finish(f.running(tenant))  # The names are known now.

    (line,) = (record for record in caplog.records if record.name == "orbit.tasks")
    assert (line.levelname, line.task_id, line.attempts) == ("WARNING", failed, 1)
    assert line.error_code == f.row(failed).error_code
    names = Names(queue.application.name, queue.namespace.name, queue.name, "h")
    assert (line.application, line.namespace, line.queue, line.handler) == names
    assert [ended(names, state) for state in ("FAILED", "SUCCEEDED", "UNKNOWN")] == [1, 1, 0]
    labels = dict(zip(task_metrics.QUEUE_LABELS, names, strict=False))
    assert [REGISTRY.get_sample_value(f"orbit_task_{name}_seconds_count", labels) for name in ("wait", "run")] == [2, 2]


def test_names_beyond_the_limits_are_counted_as_other_but_still_logged(monkeypatch: pytest.MonkeyPatch, caplog):
    for limit, value in {"QUEUES_NAMED": 1, "APPLICATIONS_NAMED": 1, "HANDLERS_NAMED": 2}.items():
        monkeypatch.setattr(task_metrics, limit, value)
    labels = {
        Names("first", "n", "q", "a"): Names("first", "n", "q", "a"),
        Names("second", "n", "q", "a"): Names("second", handler="a"),
        Names("first", "n", "q", "b"): Names("first", "n", "q"),
        Names("third", "n", "q", "a"): Names(),
    }
    before = [ended(names, "FAILED") or 0 for names in labels.values()]
    found = {("queue", number): names for number, names in enumerate(labels)}
    for key in found:
        recorder.ended(Ended(key, "task", TaskState.FAILED, 1, "BROKEN"))
    recorder.name_waiting(lambda keys: found)
    assert [ended(names, "FAILED") - 1 for names in labels.values()] == before
    assert [record.application for record in caplog.records] == [names.application for names in labels]
