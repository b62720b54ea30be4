"""A cancel that reaches one call of a debounced or unique task leaves the task to the other calls."""

import pytest

from tasks_app.domain.core.records.references import reference_of
from tasks_app.rules.submission_request import Debounce
from tests.support.domain.retention import count, prune
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f

pytestmark = pytest.mark.each_engine
DEBOUNCED = {"debounce": Debounce("reindex", 3_600_000)}
UNIQUE = {"unique_key": "reindex", "delay_ms": 3_600_000}
merged = pytest.mark.parametrize("options", [DEBOUNCED, UNIQUE], ids=["debounced", "unique"])


def cancel_tree(caller, task, **body):
    return caller.post(f"/v1/tasks/{f.id_of(task)}:cancel-tree", body).expect(200)


def cancel_all(caller, **body):
    return caller.post("/v1/tasks:cancel", {"tree": True, **body}).expect(200).data


@pytest.fixture
def jobs(caller):
    """Two running jobs, which have each published the reindex twice, and the reindex."""
    first, second = f.running(caller.tenant), f.running(caller.tenant)
    calls = [f.submit_child(caller.tenant, job, **DEBOUNCED) for job in (first, first, second, second)]
    return first, second, calls[-1]


def test_the_reindex_of_a_succeeded_job_survives_the_cancel_of_another(caller, jobs):
    first, second, reindex = jobs
    f.finish(first)

    cancel_tree(caller, second)

    assert (f.state(reindex), f.row(second).cancel_requested_at is not None) == ("SCHEDULED", True)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("by_filter", [False, True])
def test_the_reindex_ends_with_the_last_job_that_wants_it(caller, jobs, order, by_filter):
    *parents, reindex = jobs
    states = []
    for job in parents[::order]:
        cancel_all(caller, parent_task_id=f.id_of(job)) if by_filter else cancel_tree(caller, job)
        states.append(f.state(reindex))
    assert states == ["SCHEDULED", "CANCELED"]


@merged
@pytest.mark.parametrize("tags", ["ab", "ba"])
def test_a_task_ends_with_the_last_tag_that_wants_it(caller, options, tags):
    *_, task = [f.submit(caller.tenant, tags=(tag, "shop"), **options) for tag in "aab"]

    first = cancel_all(caller, tag=tags[0])
    assert (f.state(task), first["canceled"]) == ("SCHEDULED", 0)
    last = cancel_all(caller, tag=tags[1])
    assert (f.state(task), last["canceled"]) == ("CANCELED", 1)


@merged
def test_a_tag_of_all_calls_ends_the_task(caller, options):
    *_, task = f.submit_together(caller.tenant, *[{"tags": (tag, "shop"), **options} for tag in "abc"])
    cancel_all(caller, tag="shop")
    assert f.state(task) == "CANCELED"


@merged
@pytest.mark.parametrize("how", ["id", "own call", "filter"])
def test_a_direct_cancel_ends_the_task(caller, options, how):
    *_, task = [f.submit(caller.tenant, key=key, **options) for key in "ab"]
    if how == "filter":
        cancel_all(caller, queue_id=caller.tenant.queue_id)
    else:
        own_call = reference_of("a" if options is UNIQUE else "b")
        cancel_tree(caller, task, **({"call": own_call} if how == "own call" else {}))
    assert f.state(task) == "CANCELED"


def test_a_joined_call_withdraws_only_itself(caller):
    task = f.submit(caller.tenant, tags=("a",), **UNIQUE)
    f.submit(caller.tenant, key="joined", **UNIQUE)

    cancel_tree(caller, task, call=reference_of("joined"))
    assert f.state(task) == "SCHEDULED"
    cancel_all(caller, tag="a")
    assert f.state(task) == "CANCELED"


def test_the_calls_are_kept_until_their_task_has_ended(caller, in_days):
    *_, task = [f.submit(caller.tenant, **DEBOUNCED) for _ in range(3)]
    in_days(2, prune)
    assert (count("orbit_merge"), count("orbit_merged_call")) == (1, 3)
    f.cancel(caller.tenant, task)
    in_days(4, prune)
    assert (count("orbit_merge"), count("orbit_merged_call")) == (0, 0)
