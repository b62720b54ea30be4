"""Streams rows as a CSV or JSON Lines download."""

import csv
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from types import SimpleNamespace
from typing import Any, Final

from django.http import StreamingHttpResponse

from tasks_app.admin.control_characters import escape_controls

CONTENT_TYPES: Final = {"csv": "text/csv; charset=utf-8", "jsonl": "application/x-ndjson"}
# Spreadsheets in East Asian locales also accept the full-width signs.
_FORMULA_SIGNS: Final = tuple("=+-@\uff1d\uff0b\uff0d\uff20")

Row = Mapping[str, Any]


class RawJson(str):
    """A valid JSON document. JSON Lines embeds it without parsing it, so its numbers keep their precision."""

    __slots__ = ()


def download(rows: Iterable[Row], columns: Sequence[str], *, name: str, file_format: str) -> StreamingHttpResponse:
    lines = _csv_lines(rows, columns) if file_format == "csv" else (_json_line(row, columns) for row in rows)
    headers = {"Content-Disposition": f'attachment; filename="{name}.{file_format}"'}
    return StreamingHttpResponse(lines, content_type=CONTENT_TYPES[file_format], headers=headers)


def _csv_lines(rows: Iterable[Row], columns: Sequence[str]) -> Iterator[str]:
    writer = csv.writer(SimpleNamespace(write=lambda line: line))  # `writerow` returns what `write` returns.
    yield writer.writerow(columns)
    for row in rows:
        yield writer.writerow([_cell(row[name]) for name in columns])


def _cell(value: Any) -> Any:
    """Puts an apostrophe before text that a spreadsheet would run as a formula."""
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, str) and (value.startswith(("\t", "\r")) or value.lstrip().startswith(_FORMULA_SIGNS)):
        return f"'{value}"
    return value


def _json_line(row: Row, columns: Sequence[str]) -> str:
    members = ", ".join(f'"{name}": {_json_value(row[name])}' for name in columns)
    return escape_controls(f"{{{members}}}") + "\n"


def _json_value(value: Any) -> str:
    if isinstance(value, RawJson):
        return value.replace("\r", " ").replace("\n", " ")  # JSON allows line breaks only between tokens.
    return json.dumps(value, ensure_ascii=False, default=datetime.isoformat)
