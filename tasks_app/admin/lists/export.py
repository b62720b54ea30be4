"""Streams rows as a CSV or JSON Lines download."""

import csv
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from types import SimpleNamespace
from typing import Any, Final

from django.http import StreamingHttpResponse

from tasks_app.admin.display.control_characters import escape_controls

CONTENT_TYPES: Final = {"csv": "text/csv; charset=utf-8", "jsonl": "application/x-ndjson"}
# A spreadsheet runs a cell that begins with one of these as a formula. The escapes are the full-width forms of the same
# signs, which spreadsheets in East Asian locales also accept.
_FORMULA_SIGNS: Final = tuple("=+-@\uff1d\uff0b\uff0d\uff20")
# A spreadsheet that expects semicolons or tabs ignores the quotes around a cell, and starts a new cell at these.
_SEPARATOR: Final = re.compile(r"([;\t\r\n])")
_PADDING: Final = re.compile(r'^[\s"]+')  # what a spreadsheet may skip before a formula
_BYTE_ORDER_MARK: Final = "\ufeff"  # Without it, Excel does not read the file as UTF-8.

Row = Mapping[str, Any]


class RawJson(str):
    """A valid JSON document. JSON Lines embeds it without parsing it, so its numbers keep their precision."""

    __slots__ = ()


def download(rows: Iterable[Row], columns: Sequence[str], *, name: str, file_format: str) -> StreamingHttpResponse:
    lines = _csv_lines(rows, columns) if file_format == "csv" else (_json_line(row, columns) for row in rows)
    headers = {"Content-Disposition": f'attachment; filename="{name}.{file_format}"'}
    return StreamingHttpResponse(lines, content_type=CONTENT_TYPES[file_format], headers=headers)


def _csv_lines(rows: Iterable[Row], columns: Sequence[str]) -> Iterator[str]:
    writer = csv.writer(SimpleNamespace(write=lambda line: line))  # `writerow` then returns the line.
    yield _BYTE_ORDER_MARK + writer.writerow(columns)
    for row in rows:
        yield writer.writerow([_cell(row[name]) for name in columns])


def _cell(value: Any) -> Any:
    """Returns a value for a CSV cell. An apostrophe keeps a spreadsheet from running text as a formula."""
    if isinstance(value, datetime):
        return value.isoformat()
    if not isinstance(value, str):
        return value
    if isinstance(value, RawJson) and any(map(_is_formula, _SEPARATOR.split(value)[1:])):
        # A formula follows a separator, as in {"a": "x;=1"}. An apostrophe would change the document, so separators are
        # replaced instead. In JSON, semicolons occur only inside strings, and tabs and line breaks only between tokens.
        value = _SEPARATOR.sub(" ", value.replace(";", r"\u003b"))
    # Each part after a separator may become a cell of its own, so it is guarded like the start of the text.
    first, *others = _SEPARATOR.split(value)
    text = first + "".join(f"'{part}" if _is_formula(part) else part for part in others)
    may_run_as_formula = text.startswith(("\t", "\r")) or text.lstrip().startswith(_FORMULA_SIGNS)
    return f"'{text}" if may_run_as_formula else text


def _is_formula(text: str) -> bool:
    return _PADDING.sub("", text).startswith(_FORMULA_SIGNS)


def _json_line(row: Row, columns: Sequence[str]) -> str:
    members = ", ".join(f'"{name}": {_json_value(row[name])}' for name in columns)
    # Invisible characters become JSON escapes, so that they cannot disguise the text when it is displayed.
    return escape_controls(f"{{{members}}}") + "\n"


def _json_value(value: Any) -> str:
    if isinstance(value, RawJson):
        return value.replace("\r", " ").replace("\n", " ")  # JSON allows line breaks only between tokens.
    return json.dumps(value, ensure_ascii=False, default=datetime.isoformat)
