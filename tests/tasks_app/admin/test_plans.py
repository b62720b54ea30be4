"""Adding and editing plans on the admin site, the preview of their next times, and their pages."""

import json

import pytest

from tasks_app.admin.plans.plan_forms import definition_of
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.plans import editing, plans
from tasks_app.domain.plans.definitions import stored_definition
from tasks_app.domain.plans.firing import trigger
from tasks_app.errors import FailedPrecondition, RevisionConflict
from tasks_app.models import AuditEntry, OperatorTenant, Plan, PlanFiring, Task
from tests.support.admin.plan_forms import ADD, PREVIEW, active, add, as_rendered, edit
from tests.tasks_app.admin.world import World, address, detail, text, url
from tests.tasks_app.api.callers import plan_definition
from tests.tasks_app.factories import make_tenant, now

EXACT_PAYLOAD = '{"amount": 12345678901234567890.10,\n "note": "发票 </textarea>"}'


@pytest.fixture
def elaborate(world: World) -> Plan:
    """A plan from the API, with every option."""
    task = {
        "payload": "PAYLOAD", "priority": 0, "delay_ms": 0, "expires_in_ms": 90_000, "attempt_timeout_ms": 1_500,
        "resource_key": "disk", "retry": {"mode": "SAFE", "initial_backoff_ms": 7, "multiplier": 3},
    }  # fmt: skip
    document = plan_definition(world.tenant.queue_id, task=task, misfire="CATCH_UP", catch_up_limit=5)
    definition = stored_definition(json.dumps(document).replace('"PAYLOAD"', EXACT_PAYLOAD))
    return plans.create(world.tenant.principal, "elaborate", definition, actor=SYSTEM).plan


def test_an_edit_does_not_make_retries_on_request_safe(world: World):
    document = plan_definition(world.tenant.queue_id, task={"retry": {"mode": "ON_REQUEST"}})

    edited = definition_of({"priority": 2}, stored_definition(json.dumps(document)))

    assert (edited.task.retry.mode, edited.task.retry.max_attempts) == ("ON_REQUEST", 3)


class TestAdd:
    @pytest.mark.smoke
    def test_the_plan_submits_what_was_entered_and_is_added_once(self, world: World, administrator):
        entered = {"timezone": "Asia/Shanghai", "payload": EXACT_PAYLOAD, "max_attempts": "4", "priority": "2"}
        response = add(administrator, world, **entered)
        plan = Plan.objects.get()
        assert response.url == detail(plan)
        assert (plan.next_fire_at.hour, plan.next_fire_at.minute) == (19, 0)
        trigger(world.tenant.principal, plan.pk, key="k")
        task = Task.objects.get()
        assert (task.handler.handler, task.payload, task.max_attempts, task.priority) == ("report", EXACT_PAYLOAD, 4, 2)

        assert list(add(administrator, world, **entered).context["form"].errors) == ["name"]
        assert AuditEntry.objects.get(action="plan.create").actor == administrator.user.username

    def test_only_the_fields_of_the_chosen_type_count(self, world: World, administrator):
        add(administrator, world, kind="interval", interval_ms="90m", cron="nonsense", timezone="x" * 500)
        definition = active(Plan.objects.get())
        assert (definition.interval_ms, definition.cron) == (5_400_000, None)

    def test_each_error_appears_at_its_field(self, world: World, administrator):
        wrong = [
            *(("cron", value) for value in ("", "61 * * * *", "0 0 30 2 *", "😀", "* * * * * *")),
            *(("timezone", value) for value in ("", "Mars/Olympus", "../etc")),
            *(("payload", value) for value in ("", "{", json.dumps("x" * 300_000), "[" * 200 + "]" * 200)),
            *(("priority", value) for value in ("10", "1.000", "9" * 50)),
            *(("interval_ms", value) for value in ("", "5", "1,5h", "999ms", "367d", "9" * 5000 + "s")),
            ("queue", "😀"), ("handler", "a\tb"), ("resource_key", "a\tb"), ("max_attempts", "0"), ("kind", "other"),
        ]  # fmt: skip
        usual = as_rendered(administrator, ADD) | {"name": "n", "handler": "h", "cron": "@daily"}
        for name, value in wrong:
            kind = "interval" if name == "interval_ms" else "cron"
            response = administrator.post(ADD, usual | {"kind": kind, name: value})
            assert response.status_code == 200, (name, value[:20])
            assert list(response.context["form"].errors) == [name], value[:20]
        expires_too_early = administrator.post(ADD, usual | {"delay_ms": "1h", "expires_in_ms": "60m"})
        assert list(expires_too_early.context["form"].errors) == ["expires_in_ms"]
        assert not Plan.objects.exists()

    def test_the_handler_version_is_inferred_unless_there_are_several(self, world: World, administrator):
        world.ready(handler="report", handler_version="2024")
        add(administrator, world)
        assert active(Plan.objects.get()).task.handler_version == "2024"
        world.ready(handler="report", handler_version="2025")
        assert "2024, 2025" in add(administrator, world, name="b").context["form"].errors["handler_version"][0]

    def test_it_needs_the_permission_and_a_queue_of_the_operators_tenant(self, world: World, operator, administrator):
        assert operator.get(ADD).status_code == operator.post(ADD).status_code == 403
        assert operator.get(PREVIEW).status_code == 403
        world.ready(handler="private.handler")
        OperatorTenant.objects.create(user_id=administrator.user.pk, application_id=make_tenant().application_id)
        response = add(administrator, world)
        assert list(response.context["form"].errors) == ["queue"]
        assert "private.handler" not in text(response)


class TestEdit:
    def test_saving_without_a_change_adds_no_version(self, elaborate: Plan, administrator):
        assert edit(administrator, elaborate).status_code == 302
        elaborate.refresh_from_db()
        assert (elaborate.versions, elaborate.revision) == (1, 1)

    def test_a_new_schedule_keeps_every_other_setting(self, elaborate: Plan, administrator):
        before = active(elaborate)
        edit(administrator, elaborate, kind="cron", cron="30 4 * * *")
        after = active(elaborate)
        assert (after.task, after.misfire, after.catch_up_limit) == (before.task, "CATCH_UP", 5)
        assert (elaborate.active_version, elaborate.next_fire_at.hour, elaborate.next_fire_at.minute) == (2, 4, 30)

    def test_an_unchanged_interval_keeps_its_times_as_the_preview_says(self, elaborate: Plan, administrator):
        next_time = elaborate.next_fire_at
        previewed = administrator.get(PREVIEW, {"plan": elaborate.pk, "kind": "interval", "interval_ms": "60m"})
        edit(administrator, elaborate, payload="[1]")
        assert active(elaborate).task.payload == "[1]"
        assert elaborate.next_fire_at == next_time == previewed.context["preview"]["upcoming"].times[0][0]

    def test_a_paused_plan_stays_paused(self, world: World, administrator):
        plan = world.plan(paused=True)
        edit(administrator, plan, cron="@hourly")
        assert (active(plan).cron, plan.paused, plan.next_fire_at) == ("@hourly", True, None)

    def test_a_run_that_is_due_fires_with_the_old_version(self, elaborate: Plan, administrator):
        due_at = now() - 1_000_000
        Plan.objects.update(activated_at=due_at - 3_600_000_000, next_fire_at=due_at)
        edit(administrator, elaborate, payload="[1]")
        assert Task.objects.get().payload == EXACT_PAYLOAD

    def test_without_the_right_to_read_payloads_the_task_is_hidden_and_kept(self, elaborate: Plan, client_of):
        client, before = client_of(rights=("view_plan", "edit_plan")), active(elaborate)
        for page in (detail(elaborate), address("plan.edit", elaborate)):
            assert "1234567890" not in text(client.get(page))
        edit(client, elaborate, interval_ms="2h", payload="[1]", handler="other")
        assert (active(elaborate).interval_ms, active(elaborate).task) == (7_200_000, before.task)

    def test_a_queue_of_another_namespace_is_refused(self, world: World, administrator):
        response = edit(administrator, world.plan(), queue=make_tenant().queue_id)
        assert list(response.context["form"].errors) == ["queue"]

    def test_a_concurrent_edit_is_not_overwritten(self, world: World, elaborate: Plan, administrator):
        page, first = address("plan.edit", elaborate), active(elaborate)
        stale = as_rendered(administrator, page) | {"interval_ms": "3h"}
        edit(administrator, elaborate, interval_ms="2h")
        assert administrator.post(page, stale).context["form"]["interval_ms"].value() == "3h"
        with pytest.raises(RevisionConflict):
            editing.edit(world.tenant.principal, elaborate.pk, first, revision=1, actor=SYSTEM)
        assert active(elaborate).interval_ms == 7_200_000

    def test_a_stale_form_keeps_a_schedule_together(self, elaborate: Plan, administrator):
        page, cron = address("plan.edit", elaborate), {"kind": "cron", "cron": "0 3 * * *", "timezone": "Europe/Berlin"}
        edit(administrator, elaborate, **cron)
        stale = as_rendered(administrator, page) | {"cron": "45 8 * * *"}
        edit(administrator, elaborate, kind="interval", interval_ms="1h")

        form = administrator.post(page, stale).context["form"]

        assert [form[name].value() for name in cron] == ["cron", "45 8 * * *", "Europe/Berlin"]
        assert "Somebody else changed this." in form["kind"].help_text

    def test_a_plan_that_is_declared_in_code_cannot_be_edited(self, world: World, administrator):
        plan = world.plan()
        page = address("plan.edit", plan)
        form = as_rendered(administrator, page) | {"cron": "@hourly"}
        Plan.objects.update(source="shop:default")
        shown = text(administrator.get(detail(plan)))
        assert "declared in the code of shop:default" in shown and page not in shown
        administrator.post(page, form)
        with pytest.raises(FailedPrecondition):
            editing.edit(world.tenant.principal, plan.pk, active(plan), revision=plan.revision, actor=SYSTEM)
        assert plan.versions == 1

    def test_an_unreadable_version_can_be_replaced(self, world: World, administrator):
        plan = world.plan()
        plan.version_set.update(definition="{")
        assert "Unreadable" in text(administrator.get(url("plan_changelist")))
        edit(administrator, plan, queue=world.tenant.queue_id, handler="report", cron="@daily")
        assert active(plan).cron == "@daily"


def test_the_preview_shows_local_and_utc_times_or_what_is_wrong(administrator):
    def preview(**query: str) -> str:
        return text(administrator.get(PREVIEW, {"kind": "cron", "timezone": "asia/shanghai", "plan": "😀", **query}))

    page = preview(cron="0 3 * * *")
    assert page.count(" 03:00</td>") == page.count(" 19:00</td>") == 5
    assert "Enter a schedule" in preview(cron="")
    assert "Enter five fields" in preview(cron="0 3")
    for position, field in enumerate(("minute", "hour", "day of month", "month", "day of week")):
        expression = " ".join("99" if index == position else "*" for index in range(5))
        assert f"The {field} field is not valid" in preview(cron=expression)
    assert "Enter the name of a time zone" in preview(cron="@daily", timezone="😀" * 3000)


def test_the_page_links_to_the_runs_and_versions_that_it_leaves_out(world: World, operator):
    plan, other = world.plan(), world.plan()
    missed = {"version": 1, "status": "MISSED", "created_at": now()}
    PlanFiring.objects.bulk_create(
        PlanFiring(plan=one, fire_time=at, **missed) for one in (plan, other) for at in range(12)
    )
    page = text(operator.get(detail(plan)))
    assert "Showing the latest 10 runs." in page
    for model, count in (("planfiring", 12), ("planversion", 1)):
        link = f"{url(f'{model}_changelist')}?plan__plan_id__exact={plan.pk}"
        assert link in page
        assert len(operator.get(link).context["cl"].result_list) == count
