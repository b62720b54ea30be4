"""An action says what it will do, takes every legal value, and leads back to the list that it began on."""

import html
import json
import re
from urllib.parse import urlencode

import pytest

from tasks_app import limits
from tasks_app.admin.lists import paging
from tests.support.admin.bulk import confirmation, kept
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import TASKS, address, detail, form_of, task, text


def link(response, label):
    return html.unescape(re.search(rf'href="([^"]*)"[^>]*>{label}</a>', response.content.decode())[1])


@pytest.mark.parametrize("action", ["cancel", "resolve", "replay", "dismiss", "run-now-with-delayed"])
def test_a_bulk_action_says_that_it_has_no_filter(world, operator, action):
    world.unknown(), world.failed(), world.ready(delay_ms=60_000)

    for query in ("", "?q=", "?q=+", "?_oldest=1", "?q=&_by=handler&_oldest=0", "?tag=+&code=", "?e=1"):
        page = text(operator.get(confirmation(action, query)))
        assert "No filter is set" in page and "orbit-chips" not in page, query
    for query in ("?urgency=0", "?_oldest=1&handler_name=h", "?q=h"):
        assert "every queue and handler" not in text(operator.get(confirmation(action, query))), query


def test_a_bulk_action_on_a_whole_tab_says_that_it_covers_every_queue(world, operator):
    world.unknown()
    page = text(operator.get(confirmation("resolve", "?attention=UNKNOWN&_oldest=1")))
    assert "covers every queue and handler" in page and "No filter is set" not in page


def test_an_export_takes_a_blank_search_for_none(world, operator):
    assert "The list is not filtered" in text(operator.get(f"{TASKS}export/?q=+&_oldest=1"))


def test_a_bulk_cancel_says_what_happens_to_unknown_outcomes(world, operator):
    world.unknown()
    assert "will not run again" in text(operator.get(confirmation("cancel", "")))


def test_no_bulk_button_is_offered_without_a_task_for_it(world, operator, monkeypatch):
    key = detail(world.fairness_key("a"))
    assert "Cancel tasks" not in text(operator.get(key))
    f.submit_many(world.tenant, 3, fairness_key="a")
    assert "Cancel tasks" in text(operator.get(key))

    monkeypatch.setattr(paging, "SCANNED_ROWS_MAX", 2)
    page = text(operator.get(f"{TASKS}?payload_text=absent"))
    assert "There may be more matches" in page and "all that match" not in page


def test_the_filter_outlasts_an_action_on_one_task(world, operator):
    failed, listed = world.failed(), f"{TASKS}?attention=DEAD"
    row = re.search(rf'href="([^"]*{failed.pk}/change/[^"]*)"', operator.get(listed).content.decode())[1]
    action = link(operator.get(html.unescape(row)), "Dismiss")

    done = operator.post(action, {**form_of(operator, "task.dismiss", failed), "reason": "r"}, follow=True)

    assert link(done, "Back to the list") == listed


def test_the_filter_outlasts_the_tabs_of_a_task(world, operator):
    parent, listed = world.failed_with_a_queued_child(), f"{TASKS}?attention=DEAD"
    page = f"{detail(parent)}?_changelist_filters=attention%3DDEAD"
    links = re.findall(r'href="[^"]*(\?[^"#]*tab=[^"#]*)', text(operator.get(f"{page}&tab=children")))
    assert len(links) > 4

    for query in links:
        assert link(operator.get(detail(parent) + html.unescape(query)), "Back to the list") == listed


def test_the_filter_outlasts_a_bulk_action(world, operator):
    ready, listed = world.ready(), f"{TASKS}?urgency=0"
    checked = operator.post(listed, {"action": "cancel_selected", "_selected_action": [ready.pk]})["Location"]

    for page in (confirmation("cancel", "?urgency=0"), checked):
        assert link(operator.get(page), "Back") == listed
        assert link(operator.get(kept(operator, page)), "Back to tasks") == listed


def test_a_form_takes_the_largest_payload_when_every_character_is_escaped(world, operator):
    failed, payload = world.failed(), json.dumps('"' * (limits.PAYLOAD_BYTES_MAX // 2 - 1))
    form = {**form_of(operator, "task.edit-and-replay", failed), "payload": payload, "reason": "r"}

    operator.post(
        address("task.edit-and-replay", failed), urlencode(form), content_type="application/x-www-form-urlencoded"
    )

    assert task(task(failed.pk).replayed_as).payload == payload


def test_a_late_undo_does_not_advise_canceling_a_task_that_has_ended(world, operator):
    retried = world.retried()
    form = form_of(operator, "task.undo-retry", retried)
    f.come_due(retried.replayed_as)
    f.finish(f.run_one(world.tenant))

    page = text(operator.post(address("task.undo-retry", retried), form))

    assert "has already ended" in page and "cancel it instead" not in page
