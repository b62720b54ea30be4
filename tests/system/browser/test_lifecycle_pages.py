"""The operators' pages of the lifecycle in a real browser, and the clicks that must do no harm."""

from collections.abc import Callable
from typing import Any

import pytest
from django.urls import reverse

from lifecycle_app.domain import operations, recovery
from lifecycle_app.models import OperationIntent, StorageNode
from lifecycle_app.states import Decision, StorageProtocol
from tests.lifecycle_app.conftest import site, upstream_play
from tests.lifecycle_app.site import Site, failure, progress
from tests.system.browser.conftest import overflow
from tests.system.browser.refreshing import assert_refreshes, hold_refreshes

__all__ = ["site", "upstream_play"]

pytestmark = pytest.mark.slow
GID = 4711
LIST = "admin:lifecycle_app_operationintent_changelist"
# The response to the last click, whichever request was served first.
ANSWERED = "text=/Action completed: |was not performed/"


def change(row: Any) -> str:
    return reverse(f"admin:lifecycle_app_{row._meta.model_name}_change", args=[row.pk])


def decide(intent: OperationIntent, decision: Decision) -> str:
    name = decision.value.lower().replace("_", "-")
    return reverse("admin:lifecycle_app_operationintent_action", args=[intent.pk, name])


def a_full_house(site: Site) -> dict[str, str]:
    """Something on every page; the addresses of the pages by name."""
    node, legacy = site.connect("storage-1"), site.connect("old-storage", protocol=StorageProtocol.LEGACY)
    unknown = site.unknown(
        GID, "error_after_effect", name="A gallery with a rather long name, as galleries have them 图库"
    )
    site.report(node, progress(GID, unknown.operation_id, 4), revision=3)
    site.reconcile(GID, Decision.LOOKUP)
    site.unknown(GID + 1, "drop_before_effect")
    for gid in range(GID + 2, GID + 6):
        site.submitted(gid)
    site.commands(node), site.commands(legacy, StorageProtocol.LEGACY)
    for gid in (GID + 3, GID + 4):
        site.delete(gid)
    row = site.row(GID + 4)
    given = node if row.storage_node_id == node.storage_node_id else legacy
    site.report(given, failure(GID + 4, site.intent(GID + 4).delete_operation_id, "the files are in use by a backup"))
    site.deleted(GID + 7)
    operations.add_favorite(site.namespace_id, GID + 2, "ana")
    recovery.record_run(site.owner, "(2013, 'Lost connection to server during query')")
    pages = {
        name: reverse(f"admin:lifecycle_app_{name}_changelist")
        for name in (
            *("operationintent", "lifecycletask", "storagenode", "recoveryrun", "notification"),
            *("usageentry", "weeklyusage", "favorite", "reportreceipt"),
        )
    }
    return pages | {
        "everything": pages["operationintent"] + "?waiting=all",
        "unknown": change(site.intent(GID)),
        "failed-delete": change(site.intent(GID + 4)),
        "retry": reverse(
            "admin:lifecycle_app_operationintent_action", args=[site.intent(GID + 4).pk, "retry-deletion"]
        ),
        "tombstone": change(site.intent(GID + 7)),
        "row": change(row),
        "node": change(StorageNode.objects.get(name="storage-1")),
        "look-up": decide(unknown, Decision.LOOKUP),
        "submitted": decide(site.intent(GID + 1), Decision.SUBMITTED),
        "forget": decide(unknown, Decision.NOT_SUBMITTED),
        "does-not-fit": decide(unknown, Decision.REASSIGN),
    }


@pytest.mark.parametrize(("width", "language"), [("desktop", "en"), ("phone", "zh-hans")])
def test_every_page_fits_the_window_refreshes_and_throws_nothing(
    site: Site, log_in: Callable[..., Any], picture: Any, width: str, language: str
):
    places = a_full_house(site)
    page = log_in("admin", width=width, language=language, dark=language == "zh-hans")
    hold_refreshes(page)
    for name, address in places.items():
        page.goto(address)
        if "/do/" not in address:
            assert_refreshes(page)
        picture(page, f"lifecycle-{name}-{width}-{language}")
        assert overflow(page) <= 0, f"{name} is {overflow(page)} pixels too wide"
        assert page.faults == [], name


def fill(page: Any) -> None:
    page.check("input[name=checked]")
    page.fill("textarea[name=reason]", "I looked")


def filled_form(site: Site, log_in: Callable[..., Any], decision: Decision) -> Any:
    """An operator's page of the decision, about an intent that it fits, ready to be sent."""
    address, page = decide(site.fit_for(GID, decision), decision), log_in("operator")
    page.goto(address)
    fill(page)
    return page


def test_the_way_from_the_list_to_a_decision(site: Site, log_in: Callable[..., Any]):
    site.unknown(GID, "drop_after_effect")
    page = log_in("operator")
    page.goto(reverse(LIST))
    page.click(f"a:has-text('{GID}')")
    page.click("a.orbit-button:has-text('Check upstream')")
    page.fill("textarea[name=reason]", "before deciding")
    page.click("button:has-text('Check upstream')")
    page.wait_for_selector("text=The upstream service has a record of this gid.")
    page.click("a.orbit-button:has-text('Mark as submitted')")
    fill(page)
    page.click("button:has-text('Mark as submitted')")
    page.wait_for_selector("text=Action completed: Mark as submitted.")
    assert (site.state(GID), site.used(), site.play.submits(GID)) == ("SUBMITTED", 1, 1)
    assert page.faults == []


def test_a_double_click_decides_once(site: Site, log_in: Callable[..., Any]):
    page = filled_form(site, log_in, Decision.SUBMITTED)
    page.dblclick("button[type=submit]:has-text('Mark as submitted')")
    page.wait_for_selector(ANSWERED)
    assert (site.state(GID), site.used(), len(site.decisions())) == ("SUBMITTED", 1, 1)


def test_a_double_click_gives_a_row_away_once(site: Site, log_in: Callable[..., Any]):
    page = filled_form(site, log_in, Decision.REASSIGN)
    page.dblclick("button[type=submit]:has-text('Reassign storage node')")
    page.wait_for_selector(ANSWERED)
    assert (site.row(GID).storage_node.name, len(site.decisions())) == ("second", 1)


def test_a_tab_that_was_left_open_forgets_no_later_generation(site: Site, log_in: Callable[..., Any]):
    """It holds what was seen then, and that does not hold any more."""
    site.deleted(GID)
    intent = site.unknown(GID)
    page = log_in("operator")
    left_open = page.context.new_page()
    for tab in (page, left_open):
        tab.goto(decide(intent, Decision.NOT_SUBMITTED))
        fill(tab)
    page.click("button:has-text('Mark as not submitted')")
    page.wait_for_selector("text=Action completed: Mark as not submitted.")
    later = site.unknown(GID)
    left_open.click("button:has-text('Mark as not submitted')")
    left_open.wait_for_selector("text=was not performed")
    assert site.intent(GID).operation_id == later.operation_id
    assert (site.state(GID), len(site.decisions())) == ("UNKNOWN", 1)


def test_the_back_button_after_a_decision_leads_to_nothing(site: Site, log_in: Callable[..., Any]):
    page = filled_form(site, log_in, Decision.NOT_SUBMITTED)
    page.click("button:has-text('Mark as not submitted')")
    page.wait_for_selector("text=Action completed: Mark as not submitted.")
    later = site.unknown(GID)
    page.go_back()
    page.wait_for_selector("text=no longer exists")
    assert site.intent(GID).operation_id == later.operation_id
    assert (site.state(GID), len(site.decisions())) == ("UNKNOWN", 1)


def test_reloading_the_answer_of_a_decision_repeats_nothing(site: Site, log_in: Callable[..., Any]):
    page = filled_form(site, log_in, Decision.SUBMITTED)
    page.click("button[type=submit]:has-text('Mark as submitted')")
    page.wait_for_selector("text=Action completed")
    page.reload()
    assert (site.used(), len(site.decisions()), site.play.submits(GID)) == (1, 1, 1)
