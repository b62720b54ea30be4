"""Makes the tasks that match a filter due, with as many requests as that takes."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from orbit_sdk.client.repeating import Script
from orbit_sdk.encoding.wire import Answer, post, without_none
from orbit_sdk.models.run_now import RunNowResult


def run_all_pages(document: Mapping[str, Any]) -> Script[RunNowResult]:
    pages: list[RunNowResult] = []
    cursor = None
    while not pages or cursor is not None:
        page, cursor = yield post("/v1/tasks:run-now", without_none({**document, "cursor": cursor}), _read_page)
        pages.append(page)
    return RunNowResult(sum(page.matched for page in pages), sum(page.made_due for page in pages), pages[0].as_of)


def _read_page(answer: Answer) -> tuple[RunNowResult, str | None]:
    page = RunNowResult(answer.member("matched", int), answer.member("made_due", int), answer.member("as_of", datetime))
    return page, answer.member("next_cursor", str | None)
