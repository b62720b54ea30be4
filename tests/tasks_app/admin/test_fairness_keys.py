"""Fairness keys on the admin site: the queue's busiest keys, a key's page and actions, and the key of a task."""

from typing import Any

from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils.html import escape

from tasks_app.admin.display import key_links
from tasks_app.admin.lists import paging, search
from tasks_app.admin.tenants import key_summary
from tasks_app.domain.reports import statistics
from tasks_app.models import FairnessKey, Plan, Queue, Task
from tests.support.admin.bulk import finished, kept
from tests.support.admin.lists import csv_rows
from tests.support.admin.operators import tied
from tests.support.admin.plan_forms import active, add, as_rendered, edit
from tests.support.admin.submit_form import PAGE as SUBMIT
from tests.support.admin.submit_form import filled
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, World, address, detail, form_of, send, task, text, url

KEYS = url("fairnesskey_changelist")
AWKWARD = '<b>a/../b</b>  "50%" ?x=1&y,_2F 客户😀'


def busiest(client: Client, world: World) -> key_summary.Summary:
    return client.get(detail(world.queue())).context["fairness_keys"]()


def counts_of(world: World, name: str) -> str:
    return url("fairnesskey_counts", key_links.object_id(world.tenant.queue_id, name))


def listed(client: Client, page: str, **query: str) -> list[Any]:
    return client.get(page, query or None).context["cl"].result_list


def settings_of(name: str = "customer:42") -> tuple[Any, ...]:
    key = FairnessKey.objects.get(fairness_key=name)
    return key.weight, key.max_running, key.start_rate, key.paused


class TestQueuePage:
    def test_it_lists_the_busiest_keys_with_their_figures(self, world: World, viewer):
        world.started(fairness_key="big")
        world.fairness_key("big", weight=3, max_running=1)
        for name in ("small", "big", "big", None):
            world.ready(fairness_key=name)

        summary = busiest(viewer, world)

        assert [(row.key, row.ready, row.running, row.weight) for row in summary.rows] == [
            ("big", "2", "1 / 1", 3),
            ("small", "1", "0", 1),
        ]
        assert "At concurrency limit" in summary.rows[0].status and "Active" in summary.rows[1].status
        assert summary.busy == 2

    def test_it_says_when_keys_are_left_out_and_still_leads_to_paused_ones(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(key_summary, "SHOWN_MAX", 1)
        monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 1)
        world.fairness_key("idle", paused=True), world.fairness_key("heavy", weight=2)
        world.ready(fairness_key="a"), world.ready(fairness_key="b")

        page = text(viewer.get(detail(world.queue())))

        assert "Showing the busiest 1 of 2 keys" in page
        assert "Paused keys (1)" in page and "Keys with their own settings (2)" in page
        scope = {"queue__queue_id__exact": world.tenant.queue_id}
        assert [key.fairness_key for key in listed(viewer, KEYS, **scope, is_paused="1")] == ["idle"]
        assert [key.fairness_key for key in listed(viewer, KEYS, **scope)] == ["heavy", "idle"]
        assert [key.fairness_key for key in listed(viewer, KEYS, q="heavy")] == ["heavy"]

    def test_its_queries_do_not_grow_with_the_keys_that_it_leaves_out(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(key_summary, "SHOWN_MAX", 2)

        def queries_with(*names: str) -> int:
            for name in names:
                world.ready(fairness_key=name)
            with CaptureQueriesContext(connection) as captured:
                key_summary.of_queue(world.queue())
            return len(captured)

        few = queries_with(*"abc")
        assert queries_with(*"defghijk") <= few

    def test_a_long_queue_is_counted_on_its_own_page_and_then_cached(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(statistics, "LONG_QUEUE", 1)
        monkeypatch.setattr(statistics, "CACHE_FACTOR", 10**6)
        counts = url("fairnesskey_busiest", world.tenant.queue_id)
        world.ready(fairness_key="a"), world.ready(fairness_key="a")

        page = text(viewer.get(detail(world.queue())))

        assert counts in page and "No task with a fairness key" not in page
        assert [(row.key, row.ready) for row in viewer.get(counts).context["summary"].rows] == [("a", "2")]
        assert [(row.key, row.ready) for row in busiest(viewer, world).rows] == [("a", "2")]

    def test_a_long_queue_without_keys_has_nothing_to_load(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(statistics, "LONG_QUEUE", 0)
        world.ready()
        assert busiest(viewer, world).rows == []

    def test_expired_counts_are_not_shown(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(statistics, "LONG_QUEUE", 0)
        monkeypatch.setattr(statistics, "CACHE_FACTOR", 0)
        world.ready(fairness_key="a")
        assert viewer.get(url("fairnesskey_busiest", world.tenant.queue_id)).context["summary"].busy == 1
        assert busiest(viewer, world).rows is None

    def test_the_first_task_is_not_called_the_next_one_if_keys_take_turns(self, world: World, viewer):
        world.ready(fairness_key="a")
        page = text(viewer.get(detail(world.queue())))
        assert "First task in queue order" in page and "Next task" not in page

    def test_the_forms_set_show_and_remove_the_limits_per_key(self, world: World, administrator):
        page = url("queue_create", "add")
        entered = {"key_max_running": "0", "key_starts": "5", "key_period": "2", "key_period_unit": "60000"}
        named = {"namespace": world.tenant.namespace_id, "name": "mail"}
        administrator.post(page, as_rendered(administrator, page) | named | entered)
        queue = Queue.objects.get(name="mail")
        assert (queue.key_max_running, queue.key_start_rate, queue.start_rate) == (0, (5, 120_000), None)
        assert "5 per 2 min" in text(administrator.get(detail(queue)))

        page = address("queue.limits", queue)
        form = as_rendered(administrator, page)
        assert entered.items() <= form.items()
        assert list(administrator.post(page, form | {"key_period": ""}).context["form"].errors) == ["key_period"]
        administrator.post(page, form | {"key_max_running": "", "key_starts": ""})
        queue.refresh_from_db()
        assert (queue.key_max_running, queue.key_start_rate) == (None, None)


class TestKeyPage:
    @in_turn("name", [AWKWARD, "..", "😀" * 128])
    def test_any_key_is_found_by_name_and_stays_text(self, world: World, operator, name: str):
        found = operator.get(url("fairnesskey_find", world.tenant.queue_id), {"fairness_key": name}, follow=True)
        key = found.context["target"]
        assert key.fairness_key == name

        send(operator, "fairnesskey.pause", key)
        held = world.ready(fairness_key=name)

        assert settings_of(name) == (1, None, None, True)
        tasks = key_links.tasks(key.queue_id, name)
        for place in (detail(key), detail(world.queue()), KEYS, detail(held), tasks):
            page = text(operator.get(place))
            assert escape(name) in page and "<b>a/" not in page, place
        assert listed(operator, tasks) == [held]

    @in_turn("name", ["", "x" * 129, "a\tb", "a\0"])
    def test_an_invalid_key_is_refused_with_the_rule(self, world: World, viewer, name: str):
        found = viewer.get(url("fairnesskey_find", world.tenant.queue_id), {"fairness_key": name}, follow=True)
        assert "1 to 128 characters" in text(found)
        assert viewer.get(key_links.page(world.tenant.queue_id, name)).status_code == 302

    def test_the_tasks_of_a_flooding_key_are_not_counted_for_every_request(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(statistics, "LONG_QUEUE", 1)
        monkeypatch.setattr(statistics, "CACHE_FACTOR", 10**6)
        pages = [detail(world.fairness_key(name)) for name in ("flood", "small")]

        def waiting_after(*names: str) -> list[str]:
            for name in names:
                world.ready(fairness_key=name)
            return [dict(viewer.get(page).context["figures"])["Waiting to start"] for page in pages]

        world.ready(fairness_key="flood"), world.ready(fairness_key="flood")
        viewer.get(counts_of(world, "flood"))
        assert waiting_after() == ["2", "0"]
        assert waiting_after("flood", "small") == ["2", "1"]

    def test_a_long_backlog_is_counted_on_its_own_page(self, world: World, viewer, monkeypatch):
        monkeypatch.setattr(statistics, "LONG_QUEUE", 1)
        monkeypatch.setattr(statistics, "CACHE_FACTOR", 10**6)
        monkeypatch.setattr(key_summary, "SHOWN_MAX", 1)
        for name in "aaabb":
            world.ready(fairness_key=name)

        for name, waiting in (("a", "3"), ("b", "2")):  # "b" is not among the busiest keys, whose counts are cached
            page = viewer.get(detail(world.fairness_key(name, paused=True)))
            assert counts_of(world, name) in text(page) and not page.context["figures"]
            assert "Paused" in dict(page.context["settings"])["Status"]
            assert dict(viewer.get(counts_of(world, name)).context["figures"])["Waiting to start"] == waiting

    def test_counts_need_the_permission_to_view_queues(self, world: World, client_of):
        nobody = client_of()
        for page in (url("fairnesskey_busiest", world.tenant.queue_id), counts_of(world, "a")):
            assert nobody.get(page).status_code == 403

    def test_pausing_keeps_the_limits_and_editing_keeps_the_pause(self, world: World, administrator):
        key = world.fairness_key(weight=3, max_running=0, start_rate=(100, 60_000))
        page = address("fairnesskey.limits", key)
        form = as_rendered(administrator, page)

        send(administrator, "fairnesskey.pause", key)
        assert settings_of() == (3, 0, (100, 60_000), True)
        administrator.post(page, form | {"weight": "5"})
        assert settings_of() == (5, 0, (100, 60_000), True)
        send(administrator, "fairnesskey.resume", key)
        assert settings_of() == (5, 0, (100, 60_000), False)

    def test_a_form_does_not_overwrite_limits_that_changed_since_it_was_opened(self, world: World, administrator):
        key = world.fairness_key()
        form = form_of(administrator, "fairnesskey.limits", key)
        world.fairness_key(max_running=2)
        assert "because the object changed" in text(administrator.post(address("fairnesskey.limits", key), form))
        assert settings_of() == (1, 2, None, False)

    def test_canceling_affects_only_the_keys_tasks_in_this_queue(self, world: World, operator, viewer):
        wanted = {world.ready(fairness_key="a").pk, world.ready(fairness_key="a", delay_ms=60_000).pk}
        world.ready(fairness_key="A"), world.ready(), World(f.make_tenant()).ready(fairness_key="a")
        key, confirmation = world.fairness_key("a"), key_links.cancellation(world.tenant.queue_id, "a")
        assert escape(confirmation) in text(operator.get(detail(key)))
        assert escape(confirmation) not in text(viewer.get(detail(key)))

        finished(operator, kept(operator, confirmation))

        assert set(Task.objects.filter(state="CANCELED").values_list("pk", flat=True)) == wanted

    def test_the_keys_of_another_tenant_do_not_exist(self, world: World, viewer):
        other = World(f.make_tenant())
        theirs = other.fairness_key("secret", paused=True)
        other.ready(fairness_key="secret")
        tied(viewer, world)
        assert viewer.get(detail(theirs)).status_code == 302
        assert viewer.get(url("fairnesskey_find", theirs.queue_id), {"fairness_key": "secret"}).status_code == 404
        assert viewer.get(url("fairnesskey_busiest", theirs.queue_id)).status_code == 404
        assert viewer.get(counts_of(other, "secret")).status_code == 404
        assert listed(viewer, KEYS) == listed(viewer, KEYS, q="secret") == []
        assert listed(viewer, TASKS, fairness_key="secret") == []


class TestTasks:
    @in_turn(
        "case",
        [
            ({"paused": True}, "“k” is paused"),
            ({"max_running": 1}, "“k” is at its concurrency limit (1 of 1)"),
            ({"start_rate": (1, 86_400_000)}, "“k” has reached its start rate"),
        ],
    )
    def test_a_held_task_says_why_and_links_to_its_key(self, viewer, case: tuple[dict[str, Any], str]):
        (settings, reason), world = case, World(f.make_tenant())
        world.fairness_key("k", **settings | {"paused": False})
        world.started(fairness_key="k")
        world.worker_session()
        key = world.fairness_key("k", **settings)
        page = text(viewer.get(detail(world.ready(fairness_key="k"))))
        assert reason in page and detail(key) in page and escape(key_links.tasks(key.queue_id, "k")) in page

    def test_a_queued_task_counts_only_the_tasks_of_its_own_key(self, world: World, viewer):
        world.worker_session()
        *_others, keyed, keyless = (world.ready(fairness_key=name) for name in ("a", "b", "b", None))
        assert "with the same fairness key: 1." in text(viewer.get(detail(keyed)))
        assert "without a fairness key: 0." in text(viewer.get(detail(keyless)))

    @in_turn("inline_max", [1, search.INLINE_MAX])
    def test_the_filter_finds_old_tasks_behind_those_of_other_keys(self, viewer, monkeypatch, inline_max: int):
        monkeypatch.setattr(search, "INLINE_MAX", inline_max)
        monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 3)
        world, name = World(f.make_tenant()), f"old {inline_max}"
        failed, ready = world.failed(fairness_key=name), world.ready(fairness_key=name)
        for _ in range(4):
            world.ready(fairness_key="new")
        assert listed(viewer, TASKS, fairness_key=name) == [ready, failed]
        assert listed(viewer, TASKS, fairness_key=name, state__exact="FAILED") == [failed]

    def test_an_invalid_filter_selects_nothing(self, world: World, operator):
        world.ready(fairness_key="a")
        response = operator.get(url("bulk", "cancel"), {"fairness_key": "a\0"})
        assert response.context["count"] == 0 and "1 to 128 characters" in text(response)

    def test_submitting_replaying_and_exporting_keep_the_key(self, world: World, operator):
        operator.post(SUBMIT, filled(operator, world, fairness_key=AWKWARD))
        send(operator, "task.cancel", Task.objects.get())
        send(operator, "task.edit-and-replay", Task.objects.get())
        assert [row["fairness_key"] for row in csv_rows(operator)] == [AWKWARD, AWKWARD]

    def test_a_plan_keeps_its_key_until_the_field_is_emptied(self, world: World, administrator):
        add(administrator, world, fairness_key=AWKWARD)
        plan = Plan.objects.get()
        edit(administrator, plan, cron="0 4 * * *")
        assert active(plan).task.fairness_key == AWKWARD and escape(AWKWARD) in text(administrator.get(detail(plan)))
        edit(administrator, plan, fairness_key="")
        assert active(plan).task.fairness_key is None


class TestDebounce:
    def test_a_replaced_task_links_to_its_successor_and_is_not_replayed_in_bulk(self, world: World, operator):
        for _ in range(2):
            operator.post(SUBMIT, filled(operator, world, debounce_key="doc 1", debounce_wait="60"))
        first, last = Task.objects.order_by("pk")

        assert (last.available_at - last.created_at).total_seconds() == 60
        assert task(first.pk).superseded_by == last.pk and detail(last) in text(operator.get(detail(first)))
        assert [row["superseded_by"] for row in csv_rows(operator)] == [last.pk, ""]
        assert operator.get(url("bulk", "replay")).context["count"] == 0

    @in_turn(
        "case",
        [
            ({"debounce_key": "k"}, "debounce_wait"),
            ({"debounce_wait": "5"}, "debounce_key"),
            ({"debounce_max_wait": "5"}, "debounce_key"),
            ({"debounce_key": "k", "debounce_wait": "5", "debounce_max_wait": "4"}, "debounce_max_wait"),
            ({"debounce_key": "k", "debounce_wait": "5", "delay": "0"}, "delay"),
            ({"debounce_key": "k", "debounce_wait": "5", "expires_in": "5"}, "expires_in"),
        ],
    )
    def test_each_error_appears_at_its_field(self, world: World, operator, case: tuple[dict[str, str], str]):
        entered, field = case
        assert list(operator.post(SUBMIT, filled(operator, world, **entered)).context["form"].errors) == [field]
        assert not Task.objects.exists()


def test_a_held_key_is_listed_until_its_hold_is_lifted(world: World, operator):
    key = world.held_key()
    assert [one.pk for one in listed(operator, KEYS)] == [key.pk]
    assert "On hold" in text(operator.get(KEYS))
    send(operator, "fairnesskey.lift-hold", key)
    assert not listed(operator, KEYS)
