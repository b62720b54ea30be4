"""Halted sequences in the API's lists, in alerts and in the metrics."""

import pytest

from tasks_app.api.views.service_views import EXPORTED_REGISTRY
from tasks_app.domain.alerts.sending import Alerts
from tasks_app.domain.upkeep import observation
from tasks_app.states import TaskState
from tests.support.alerts import link_in, mailing
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine


def halt(tenant, key, waiting, **fields):
    head = f.id_of(f.in_state(tenant, TaskState.FAILED, sequence_key=key))
    return [head, *(f.submit(tenant, sequence_key=key, **fields) for _ in range(waiting))]


def halted(caller):
    items = [one for page in caller.pages("/v1/halted-sequences?limit=1") for one in page["items"]]
    return [(one["sequence_key"], one["head"]["task_id"], one["waiting"]) for one in items]


def listed(caller, query):
    return [one["task_id"] for page in caller.pages(f"/v1/tasks?limit=2&{query}") for one in page["items"]]


def test_a_replay_ends_the_halt_and_is_listed_first(caller):
    (head, *waiting), (alone,) = halt(caller.tenant, "b", 3), halt(caller.tenant, "a", 0)
    halt(f.make_tenant(), "b", 1)
    f.cancel(caller.tenant, waiting.pop(1))
    assert halted(caller) == [("b", head, 2), ("a", alone, 0)]
    assert listed(caller, "in_sequence=b&state=SCHEDULED") == waiting
    assert listed(caller, "in_sequence=b&tag=other") == []
    caller.get(f"/v1/tasks?in_sequence=b&parent_task_id={head}").expect(400)

    replay = caller.post(f"/v1/tasks/{head}:replay", {}, key="k").expect(201).data["task"]["task_id"]
    assert halted(caller) == [("a", alone, 0)]
    assert listed(caller, "in_sequence=b") == [replay, *waiting]


def test_a_credential_sees_only_the_tasks_of_its_queues(tenant):
    queue_id = tenant.queue()
    head, behind = halt(tenant, "a", 1, queue_id=queue_id)
    first, second = (Caller.of(tenant, queue_ids=[one]) for one in (tenant.queue_id, queue_id))
    assert (halted(first), listed(first, "in_sequence=a")) == ([("a", head, 1)], [head])
    assert (halted(second), listed(second, "in_sequence=a")) == ([], [behind])
    assert head.encode() not in second.get(f"/v1/tasks/{behind}").expect(200).body
    for caller, alerts in ((first, 1), (second, 0)):
        assert len(caller.post("/v1/alerts:claim", {"kind": "DEAD_LETTERS"}).expect(200).data["items"]) == alerts


def test_a_halt_is_mailed_once_even_just_after_other_dead_letters(tenant):
    with mailing("https://orbit.example.com") as mail:
        f.in_state(tenant, TaskState.FAILED, sequence_key="a", sequence_on_failure="continue")
        Alerts().step()
        halt(tenant, "customer:42", 2)
        Alerts().step(), Alerts().step()
    dead, alert = mail.got
    assert "1 dead letter" in dead["Subject"] and "1 sequence is halted" in alert["Subject"]
    assert "Waiting tasks: 2" in alert.get_content() and "customer:42" not in alert.get_content()
    assert link_in(alert).endswith("/halted-sequences/")


def test_the_metrics_count_halts_and_their_waiting_tasks(tenant):
    halt(tenant, "a", 3), halt(tenant, "b", 0), f.submit_many(tenant, 2, sequence_key="healthy")
    assert observation.observe_if_due()
    for kind, count in (("halted_sequences", 2), ("halted_sequence_tasks", 3)):
        assert EXPORTED_REGISTRY.get_sample_value("orbit_needs_person", {"kind": kind}) == count
