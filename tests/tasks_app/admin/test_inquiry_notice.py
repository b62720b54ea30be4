"""The page of a task shows what workers have found out about its outcome."""

import re

from django.test import Client

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.core.records.inquiry_rows import open_inquiry
from tasks_app.domain.core.records.rows import lock
from tasks_app.domain.inquiries import answering
from tasks_app.models import Inquiry
from tasks_app.states import Finding, InquiryKind
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, detail, task, text


def test_the_page_shows_the_last_answer_and_who_acts_next(world: World, administrator: Client, viewer: Client) -> None:
    target, now = world.unknown(), f.now()
    run_transaction(lambda tx: open_inquiry(tx, lock(tx, [target.pk])[target.pk], InquiryKind.TASK))
    Inquiry.objects.update(asked_at=now, answered_at=now, finding=Finding.UNDECIDED, message="Timeout: <bank>")
    page = administrator.get(detail(target)).content.decode()
    assert "Timeout: &lt;bank&gt;" in page and "No action is needed yet" in page
    assert "Waiting for an operator" not in page and "then choose Resolve" not in page
    assert "bank" not in text(viewer.get(detail(target)))
    for due_at, status in ((0, "No worker is available"), (None, "Orbit has stopped checking")):
        Inquiry.objects.update(due_at=due_at)
        page = text(viewer.get(detail(target)))
        assert status in page and "Waiting for an operator" in page


def test_the_site_says_that_a_worker_still_reports_a_task(world: World, viewer: Client) -> None:
    offer = f.running(world.tenant)
    f.lose(offer)
    pages = [detail(task(f.id_of(offer))), "/admin/tasks_app/task/?attention=UNKNOWN", "/admin/tasks_app/task/unknown/"]

    def saying_so() -> list[str]:
        return [page for page in pages if re.search("Still running: |1 still running", text(viewer.get(page)))]

    assert saying_so() == []
    f.renew(offer)
    assert saying_so() == pages
    f.finish(offer, Report.LEASE_ENDED)
    assert saying_so() == []


def test_an_accepted_late_result_is_not_shown_as_ignored(world: World, administrator: Client) -> None:
    offer = f.running(world.tenant)
    f.lose(offer)
    f.finish(offer)
    answering.accept_success(f.report_of(offer), f.starter(world.tenant))
    page = text(administrator.get(detail(task(f.id_of(offer)))))
    assert "after the lease had expired" in page and "did not apply" not in page
