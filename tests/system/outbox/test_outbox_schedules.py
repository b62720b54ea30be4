"""Both relays deliver the changes of schedules that a process without credentials has stored."""

import json
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from unittest.mock import Mock, patch
from uuid import UUID

import pytest
from django.db import IntegrityError, transaction
from django.test import override_settings
from django.utils import timezone

import orbit_sdk
from orbit_sdk.contract.outbox.rows import Answer, Status
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxCommand
from orbit_sdk.contrib.django.worker.admin_mail import find_refusals
from orbit_sdk.tasks.named_schedules import ScheduleChange
from tasks_app import errors
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Namespace, Plan, PlanVersion
from tests.support.sdk.backend import settings_of
from tests.support.sdk.relays import intercept, set_constant, write
from tests.support.sdk.relays import send as send
from tests.system.outbox.test_outbox_order import cancel

pytestmark = pytest.mark.each_engine
CUSTOMER = UUID(int=7)


def build_report(customer: UUID): ...


def send_invoice(customer: UUID): ...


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
        stored = send.__self__._orbit._client._plans._plans
    return {name.partition(":")[2]: str(plan) for name, plan in stored.items()}


@contextmanager
def delivery(instead):
    with pytest.MonkeyPatch.context() as monkeypatch:
        intercept(monkeypatch, instead)
        yield


def failing(answer):
    return delivery(lambda rows, request: [answer] * len(rows))


def test_changes_arrive_in_order(send, report):
    for name in "ab":
        report.set_schedule(name, timedelta(hours=1), args=[UUID(int=1)])
        report.delete_schedule(name)
    report.set_schedule("a", "0 7 * * *", args=[CUSTOMER])

    send()

    ((name, text),) = plans(send).items()
    assert name == "a" and str(CUSTOMER) in text and "0 7 * * *" in text
    assert not OutboxCommand.objects.exists()


def test_a_change_says_which_options_its_call_has_chosen(send, report):
    report.using(retry=2, timeout=5).set_schedule("a", "@daily", args=[CUSTOMER])

    sent = []

    with delivery(lambda rows, request: sent.extend(rows) or request()):
        send()

    own_options = json.loads(Plan.objects.get().own_options) if is_node(send) else sent[0].members["own_options"]
    assert set(own_options) == {"retry", "attempt_timeout_ms"}


@pytest.mark.parametrize("last_is_set", [False, True])
def test_the_late_request_of_a_stalled_relay_undoes_no_change(send, report, last_is_set):
    changes = [lambda: report.set_schedule("a", "@daily", args=[CUSTOMER]), lambda: report.delete_schedule("a")]
    first, last = reversed(changes) if last_is_set else changes
    first()
    stalled = []
    with delivery(lambda rows, request: stalled.append(request) or [Answer(Status.WAITING)]):
        send()
    last()
    send()

    assert [answer.status for answer in stalled[0]()] == ["DONE"]
    assert bool(plans(send)) == last_is_set and not OutboxCommand.objects.exists()


def send_the_first_change_last(send):
    late = OutboxCommand.objects.earliest("id")
    OutboxCommand.objects.filter(pk=late.pk).delete()
    send()
    late.save(force_insert=True)
    send()


def test_a_change_that_commits_late_does_not_yield_to_that_of_another_task(send, report):
    report.set_schedule("a", "@daily", args=[CUSTOMER])
    task(send_invoice, queue_name="main").delete_schedule("a")

    send_the_first_change_last(send)

    assert set(plans(send)) == {"a"}


@pytest.mark.parametrize("is_renamed_first", [False, True])
def test_a_change_that_commits_late_yields_across_a_rename(send, report, is_renamed_first):
    renamed = task(send_invoice, queue_name="main", aliases=[report.module_path])
    first, last = (renamed, report) if is_renamed_first else (report, renamed)
    first.set_schedule("a", "@daily", args=[CUSTOMER])
    last.delete_schedule("a")

    send_the_first_change_last(send)

    assert not plans(send) and not OutboxCommand.objects.exists()


def test_the_many_changes_of_one_transaction_do_not_delay_a_cancel(send, report, monkeypatch):
    write("unwanted")
    send()
    set_constant(monkeypatch, "commands.CANCELS_MAX", 2)
    with transaction.atomic():
        for name in "abcdefgh":
            report.delete_schedule(name)
    cancel("unwanted")

    send()

    assert set(OutboxCommand.objects.values_list("action", flat=True)) == {"SCHEDULE"}


def test_a_change_in_the_form_of_1_10_is_refused_instead_of_lost(send, report):
    report.set_schedule("a", "@daily", args=[CUSTOMER])

    with pytest.raises(IntegrityError, match="orbit_command_state_of_action"), transaction.atomic():
        OutboxCommand.objects.update(state="DEFERRED")


def test_a_failed_change_is_repeated_and_delays_only_its_schedule(send, report):
    report.delete_schedule("a")
    with failing(Answer.of_error("RATE_LIMITED", "busy", 3_600_000)):
        send()
    report.set_schedule("b", "@daily", args=[CUSTOMER])
    send()
    assert (set(plans(send)), OutboxCommand.objects.get().attempts) == ({"b"}, 1)

    report.set_schedule("a", "@daily", args=[CUSTOMER])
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
    full = failing(Answer.of_error("FAILED_PRECONDITION", "max_plans"))  # The in-memory Orbit has no such limit.
    with nullcontext() if is_node(send) else full:
        send()
    assert find_refusals("").text == f"Changes of schedules: 1\nLatest: {report.module_path} (FAILED_PRECONDITION)"
    assert "build_report:b" in caplog.text

    report.delete_schedule("a")
    report.set_schedule("b", "@daily", args=[CUSTOMER])
    send()
    assert set(plans(send)) == {"b"}


@pytest.mark.parametrize("send", ["node"], indirect=True)
def test_a_change_waits_for_a_permission(send, report, caplog):
    report.set_schedule("a", "@daily", args=[CUSTOMER])
    with patch.object(Principal, "require", side_effect=errors.PermissionDenied("plans:manage")):
        send()
    assert (caplog.records[-1].levelname, plans(send)) == ("WARNING", {})

    OutboxCommand.objects.update(next_attempt_at=timezone.now())
    send()
    assert "a" in plans(send)
