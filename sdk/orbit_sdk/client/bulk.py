"""Cancels, reconciles or makes due a selection of tasks, with as many requests as that takes."""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from orbit_sdk.client.repeating import Script
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.encoding.wire import Answer, check_id, post, without_none
from orbit_sdk.errors import InvalidRequest, UnverifiableResponse
from orbit_sdk.models.cancellations import CancelResult
from orbit_sdk.models.run_now import RunNowResult
from orbit_sdk.models.unknown import ReconcileResult, SkippedTask
from orbit_sdk.states import Decision

# CONTINUE is missing, because it needs the result of each task's own step.
DECISIONS = (Decision.SUCCEEDED, Decision.FAILED, Decision.RETRY)
REQUEST_TASKS_MAX = 200
_REVISION = re.compile("[1-9][0-9]{0,18}")


def cancel_all_pages(document: Mapping[str, Any]) -> Script[CancelResult]:
    pages = yield from _all_pages("/v1/tasks:cancel", document, CancelResult)
    return CancelResult(
        matched=sum(page.matched for page in pages),
        canceled=sum(page.canceled for page in pages),
        cancel_requested=sum(page.cancel_requested for page in pages),
        skipped=sum(page.skipped for page in pages),
        refused=tuple(dict.fromkeys(task_id for page in pages for task_id in page.refused)),
        children_canceled=sum(page.children_canceled for page in pages),
        created_to=pages[0].created_to,
    )


def run_all_pages(document: Mapping[str, Any]) -> Script[RunNowResult]:
    pages = yield from _all_pages("/v1/tasks:run-now", document, RunNowResult)
    return RunNowResult(sum(page.matched for page in pages), sum(page.made_due for page in pages), pages[0].as_of)


def _all_pages[T](path: str, document: Mapping[str, Any], kind: type[T]) -> Script[list[T]]:
    pages: list[T] = []
    cursor = None
    while not pages or cursor is not None:
        page, cursor = yield post(path, without_none({**document, "cursor": cursor}), partial(_read_page, kind))
        pages.append(page)
    return pages


def _read_page[T](kind: type[T], answer: Answer) -> tuple[T, str | None]:
    try:
        page = read(kind, answer.data, "data")
    except TypeMismatch as error:
        raise UnverifiableResponse(str(error)) from None
    return page, answer.member("next_cursor", str | None)


def reconcile_in_batches(revisions: Mapping[str, str], decision: str, reason: str) -> Script[ReconcileResult]:
    """The server may handle only the first tasks of a batch, so the next begins with the first that has no result."""
    _check(revisions, decision)
    resolved: list[str] = []
    skipped: list[SkippedTask] = []
    task_ids = list(revisions)
    while (handled := len(resolved) + len(skipped)) < len(task_ids):
        batch = task_ids[handled : handled + REQUEST_TASKS_MAX]
        tasks = [{"task_id": task_id, "revision": revisions[task_id]} for task_id in batch]
        document = {"tasks": tasks, "decision": decision, "reason": reason}
        result = yield post("/v1/tasks:reconcile", document, partial(_read_result, batch))
        resolved += result.resolved
        skipped += result.skipped
    return ReconcileResult(tuple(resolved), tuple(skipped))


def _check(revisions: Mapping[str, str], decision: str) -> None:
    """Checks the whole selection first, so that a mistake near its end does not leave it half resolved."""
    if decision not in DECISIONS:
        raise InvalidRequest("decision", f"must be one of {', '.join(DECISIONS)}")
    if not isinstance(revisions, Mapping):
        raise InvalidRequest("revisions", "must map task IDs to revisions")
    for task_id, revision in revisions.items():
        check_id(task_id, place="revisions")
        if not isinstance(revision, str) or not _REVISION.fullmatch(revision):
            raise InvalidRequest(f"revisions[{task_id}]", 'must be a revision: a decimal number such as "7"')


def _read_result(sent: Sequence[str], answer: Answer) -> ReconcileResult:
    """Read one response, which must have results for the first N of the `sent` task IDs, with N at least 1."""
    resolved, skipped = answer.member("resolved", tuple[str, ...]), answer.member("skipped", tuple[SkippedTask, ...])
    handled = sorted([*resolved, *(task.task_id for task in skipped)])
    if not handled or handled != sorted(sent[: len(handled)]):
        raise UnverifiableResponse("the results do not belong to the tasks that were sent")
    return ReconcileResult(resolved, skipped)
