"""Cancels the tasks that match a filter, with as many requests as that takes."""

from collections.abc import Mapping
from typing import Any

from orbit_sdk.client.repeating import Script
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.encoding.wire import Answer, post, without_none
from orbit_sdk.errors import UnverifiableResponse
from orbit_sdk.models.cancellations import CancelResult


def cancel_all_pages(document: Mapping[str, Any]) -> Script[CancelResult]:
    pages: list[CancelResult] = []
    cursor = None
    while not pages or cursor is not None:
        page, cursor = yield post("/v1/tasks:cancel", without_none({**document, "cursor": cursor}), _read_page)
        pages.append(page)
    return CancelResult(
        matched=sum(page.matched for page in pages),
        canceled=sum(page.canceled for page in pages),
        cancel_requested=sum(page.cancel_requested for page in pages),
        skipped=sum(page.skipped for page in pages),
        refused=tuple(dict.fromkeys(task_id for page in pages for task_id in page.refused)),
        children_canceled=sum(page.children_canceled for page in pages),
        created_to=pages[0].created_to,
    )


def _read_page(answer: Answer) -> tuple[CancelResult, str | None]:
    try:
        page = read(CancelResult, answer.data, "data")
    except TypeMismatch as error:
        raise UnverifiableResponse(str(error)) from None
    return page, answer.member("next_cursor", str | None)
