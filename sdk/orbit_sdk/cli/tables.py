"""Prints rows as a table, or as one block a row where the terminal is too narrow. Nothing is cut off."""

from collections.abc import Iterable, Sequence
from datetime import datetime

from rich.cells import cell_len
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from orbit_sdk.encoding.terminal_text import escape_line

_GAP = 2  # columns between two cells, and how far the lines of a block are indented
NOTHING = "-"


def cell_text(value: object) -> str:
    """Format a value as one line, with the characters escaped that a terminal would interpret."""
    if value is None:
        return NOTHING
    if isinstance(value, datetime):
        return value.strftime("%Y-%m-%d %H:%M:%SZ")
    return escape_line(str(value).replace("\t", " ").replace("\n", " "))


def render_table(headers: Sequence[str], rows: Iterable[Sequence[object]], *, width: int) -> RenderableType:
    """The rows for a terminal of `width` columns. A cell of Chinese text takes two columns a character."""
    texts = [[cell_text(cell) for cell in row] for row in rows]
    if not texts:
        return Text("nothing", style="dim")
    widest = [max(map(cell_len, column)) for column in zip(headers, *texts, strict=True)]
    if sum(widest) + _GAP * (len(widest) - 1) > width:
        return Group(*(_block(headers, row) for row in texts))
    table = Table(*headers, box=None, pad_edge=False, padding=(0, _GAP, 0, 0), header_style="bold")
    for row in texts:
        table.add_row(*map(Text, row))
    return table


def _block(headers: Sequence[str], row: Sequence[str]) -> Group:
    rest = [f"{header} {cell}" for header, cell in zip(headers[1:], row[1:], strict=True) if cell not in ("", NOTHING)]
    heading = Text(row[0], style="bold", overflow="fold")
    return Group(heading, Padding(Text(" · ".join(rest), overflow="fold"), (0, 0, 0, _GAP)))
