"""The parts that all admin pages share: the menu, labels, empty lists and the raw fields of an object."""

import re

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

from tasks_app.instants import US_PER_SECOND, duration_text
from tasks_app.models import Event
from tests.tasks_app.admin.world import World, detail, pages, text, url

TASKS = url("task_changelist")


def selected_menu_items(response) -> list[str]:
    groups = response.context["sidebar_navigation"]
    return [str(item["title"]) for group in groups for item in group["items"] if item["active"]]


def test_exactly_one_menu_item_is_selected(world: World, client_of):
    client = client_of("admin")
    expected = {
        "/admin/": "Dashboard",
        TASKS: "Tasks",
        detail(world.failed()): "Tasks",
        f"{TASKS}?question=held": "Running tasks",
        url("unknown"): "Unknown outcomes",
        url("dead_letters"): "Dead letters",
        url("queue_changelist"): "Queues",
        url("queue_backlog"): "Backlog",
    }
    for path, title in expected.items():
        assert selected_menu_items(client.get(path)) == [title], path


def test_an_empty_list_blames_filters_only_if_there_are_some(world: World, client_of):
    client, path = client_of("admin"), url("planfiring_changelist")
    unfiltered, filtered = text(client.get(path)), text(client.get(path, {"status__exact": "MISSED"}))
    assert "nothing to show yet" in unfiltered and "Clear search and filters" not in unfiltered
    assert "Show oldest first" not in unfiltered
    assert "Nothing matches" in filtered and "Clear search and filters" in filtered


def test_raw_fields_start_collapsed_below_a_panel(world: World, client_of):
    client, failed = client_of("admin"), world.failed()
    page = text(client.get(detail(failed)))
    assert re.search(r"<details>\s*<summary>(?:(?!</summary>).)*All fields", page, re.S)
    assert "Max backoff (ms)" in page and "Task ID" in page
    event = Event.objects.earliest("pk")
    page = text(client.get(detail(event)))
    assert "All fields" not in page and f"<title>Event {event.pk} |" in " ".join(page.split()).replace("> ", ">")


def test_labels_need_no_migration(database: None):
    assert Event(type="STEP_DONE").get_type_display() == "Step completed"
    call_command("makemigrations", check=True, dry_run=True, verbosity=0)


def test_every_search_box_says_what_it_matches():
    assert [page.opts.label for page in pages() if page.search_fields and not page.search_help_text] == []


@pytest.mark.parametrize(
    ("seconds", "shown"), [(59, "59.0 s"), (97, "1 min 37 s"), (7500, "2 h 5 min"), (97_320, "1 d 3 h")]
)
def test_a_duration_names_its_units(seconds: int, shown: str):
    assert duration_text(seconds * US_PER_SECOND) == shown


def test_a_superuser_can_add_a_user_in_a_themed_form(world: World):
    client, add = Client(), "/admin/auth/user/add/"
    client.force_login(User.objects.create_superuser("root"))
    assert f'href="{add}"' in text(client.get("/admin/auth/user/"))
    assert "border" in client.get(add).context["adminform"].form.fields["username"].widget.attrs["class"].split()
    password = "a long enough password"  # noqa: S105
    client.post(add, {"username": "ann", "password1": password, "password2": password, "usable_password": "true"})
    assert User.objects.get(username="ann").check_password(password)
