"""Formats the output of management commands: tables for people, JSON for programs."""

import json
from collections.abc import Sequence
from datetime import datetime

from tasks_app.instants import format_rfc3339

ABSENT = "-"


def table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    cells = [[ABSENT if cell is None else str(cell) for cell in row] for row in [headings, *rows]]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headings))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in cells
    )


def timestamp(at: datetime | None) -> str:
    return ABSENT if at is None else format_rfc3339(at.replace(microsecond=0))


def as_json(document: object) -> str:
    return json.dumps(document, ensure_ascii=False, indent=2, default=format_rfc3339)
