"""Both relays deliver the changes of schedules that a process without credentials has stored."""

import json
from datetime import timedelta
from unittest.mock import Mock, patch
from uuid import UUID

import pytest
from django.test import override_settings
from django.utils import timezone

import orbit_sdk
from orbit_project.serving.outboxes import commands
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.worker.refusals import find_refusals
from orbit_sdk.tasks.named_schedules import ScheduleChange
from tasks_app import errors
from tasks_app.models import Namespace, Plan, PlanVersion
from tests.support.sdk.backend import settings_of
from tests.support.sdk.relays import Crash
from tests.support.sdk.relays import send as send

pytestmark = pytest.mark.each_engine
CUSTOMER = UUID(int=7)


def build_report(customer: UUID): ...


@pytest.fixture
def report():
    with (
        patch.dict(OrbitBackend.known_tasks),
        override_settings(TASKS={"default": {**settings_of()["default"], "QUEUES": []}}),
    ):
        yield task(build_report, queue_name="main")


def is_node(send) -> bool:
    return send.__name__ == "send"


def plans(send) -> dict[str, str]:
    """The text of each plan, by the schedule's name."""
    if is_node(send):
        stored = {
            plan.name: PlanVersion.objects.get(plan_id=plan.plan_id, version=plan.active_version).definition
            for plan in Plan.objects.filter(deleted_at=None)
        }
    else:
        stored = send.__self__._client._plans._plans
    return {name.partition(":")[2]: str(plan) for name, plan in stored.items()}


def delivery(send, effect):
    target = (commands, "apply_change") if is_node(send) else (ScheduleChange, "send")
    return patch.object(*target, Mock(side_effect=effect))


def test_changes_arrive_in_order_and_are_hidden_from_earlier_relays(send, report):
    for name in "ab":
        report.set_schedule(name, timedelta(hours=1), args=[UUID(int=1)])
        report.delete_schedule(name)
    report.set_schedule("a", "0 7 * * *", args=[CUSTOMER])
    assert not OutboxCommand.objects.filter(state="PENDING").exists()

    send()

    ((name, text),) = plans(send).items()
    assert name == "a" and str(CUSTOMER) in text and "0 7 * * *" in text
    assert not OutboxCommand.objects.exists()


def test_a_change_says_which_options_its_call_has_chosen(send, report):
    report.using(retry=2, timeout=5).set_schedule("a", "@daily", args=[CUSTOMER])

    with patch("orbit_sdk.tasks.named_schedules._set_plan") as set_plan:
        send()

    own_options = json.loads(Plan.objects.get().own_options) if is_node(send) else set_plan.call_args.args[-1]
    assert set(own_options) == {"retry", "attempt_timeout_ms"}


def test_a_second_relay_neither_repeats_nor_overtakes_a_change(send, report):
    report.set_schedule("a", "@daily", args=[CUSTOMER])
    report.delete_schedule("a")

    def run_second_relay_and_die(*_):
        with delivery(send, None) as second:
            send()
        assert not second.called
        raise Crash

    with delivery(send, run_second_relay_and_die), pytest.raises(Crash):
        send()
    OutboxCommand.objects.update(next_attempt_at=timezone.now())
    send()

    assert not plans(send) and not OutboxCommand.objects.exists()


def test_a_failed_change_is_repeated_and_delays_only_its_schedule(send, report):
    report.delete_schedule("a")
    with delivery(send, errors.Unavailable("down") if is_node(send) else orbit_sdk.ConnectionLost("down")):
        send()
    for name in "ab":
        report.set_schedule(name, "@daily", args=[CUSTOMER])
    send()
    assert set(plans(send)) == {"b"}

    OutboxCommand.objects.update(next_attempt_at=timezone.now())
    send()
    assert set(plans(send)) == {"a", "b"} and not OutboxCommand.objects.exists()


def test_a_deleted_queue_is_created_again():
    deleted = orbit_sdk.NotFound(code="NOT_FOUND", status=404, message="no queue", details=[{"deleted": True}])
    client = Mock(call=Mock(side_effect=[deleted, {}]), plan_definition=Mock(return_value={}))
    with patch("orbit_sdk.tasks.named_schedules.look_up_again", return_value=True):
        ScheduleChange("a", [], {}, orbit_sdk.SubmitTask("main", "h", None)).send(client)
    assert client.call.call_count == 2


def test_a_refusal_is_reported_and_blocks_nothing(send, report, caplog):
    Namespace.objects.update(max_plans=1)
    report.set_schedule("a", "@daily", args=[CUSTOMER])
    send()
    report.set_schedule("b", "@daily", args=[CUSTOMER])
    full = orbit_sdk.FailedPrecondition(code="FAILED_PRECONDITION", status=409, message="max_plans")
    with patch.object(ScheduleChange, "send", side_effect=full):  # The in-memory Orbit has no such limit.
        send()
    assert find_refusals("").text == f"Changes of schedules: 1\nLatest: {report.module_path} (FAILED_PRECONDITION)"
    assert "build_report:b" in caplog.text

    report.delete_schedule("a")
    report.set_schedule("b", "@daily", args=[CUSTOMER])
    send()
    assert set(plans(send)) == {"b"}


@pytest.mark.parametrize("send", ["sdk"], indirect=True)
@pytest.mark.parametrize(
    ("error", "is_kept"),
    [
        (orbit_sdk.PermissionDenied(code="PERMISSION_DENIED", status=403, message="plans:manage"), True),
        (orbit_sdk.NotFound(code="NOT_FOUND", status=404, message="no such path"), True),
        (orbit_sdk.NotFound(code="NOT_FOUND", status=404, message="no such queue"), False),
    ],
)
def test_a_change_waits_for_a_permission_or_an_upgrade(send, report, caplog, error, is_kept):
    report.set_schedule("a", "@daily", args=[CUSTOMER])
    with delivery(send, error):
        send()
    assert caplog.records[-1].levelname == ("WARNING" if is_kept else "ERROR")

    OutboxCommand.objects.update(next_attempt_at=timezone.now())
    send()
    assert ("a" in plans(send)) == is_kept
