"""A wait after an error is shown and counted as a retry."""

import pytest
from prometheus_client import REGISTRY

from tasks_app.admin.tasks.reasons import suspended_ids, waiting_for
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import database_now_us
from tasks_app.models import Task
from tasks_app.observability import tallies
from tasks_app.rules.attempt_items import Answer, Wait
from tasks_app.states import EventType
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import detail, url


def in_an_hour():
    return Wait(database_now_us() + 3_600_000_000, (), False)


def metrics():
    return [REGISTRY.get_sample_value(f"orbit_{name}_total") for name in ("attempts_retried", "waits")]


@pytest.mark.smoke
@pytest.mark.parametrize(("code", "retries", "phrase"), [("OSError", 1, "Retry at"), (None, 0, "Sleeping until")])
def test_only_a_wait_with_an_error_is_a_retry(tenant, admin_client, code, retries, phrase):
    offer, wait = f.running(tenant, retry=f.NEVER), in_an_hour()
    before = metrics()
    tallies.drain()

    f.finish(offer, Report.WAITING, wait=wait, error_code=code)

    task, (counters,) = Task.objects.get(pk=f.row(offer).task_id), tallies.drain().values()
    assert counters[tallies.COUNTED.index(EventType.RETRY_SCHEDULED)] == retries
    assert metrics() == [before[0] + retries, before[1] + 1]
    assert (task.state, task.error_code, len(suspended_ids([task]))) == ("SCHEDULED", code, 1 - retries)
    assert waiting_for([task])[task.task_id].startswith(phrase)
    page = admin_client.get(detail(task)).text
    assert ["Retried" in page, "OSError: it broke" in page, "Sleep" not in page] == [bool(retries)] * 3
    assert admin_client.get(url("attempt_changelist")).text.count("Retried") == retries
    assert f.finish(offer, Report.WAITING, wait=wait).answer is Answer.ALREADY  # as an older node would get it


def test_a_retry_that_cancels_its_task_is_counted(tenant):
    f.cancel(tenant, offer := f.running(tenant))
    retries, waits = metrics()

    assert f.finish(offer, Report.WAITING, wait=in_an_hour(), error_code="OSError").state == "CANCELED"
    assert metrics() == [retries + 1, waits]
