"""Rows on terminals of any width: nothing is cut, Chinese text is as wide as it is drawn."""

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len
from rich.console import Console

from orbit_sdk.cli.invocation import render_table

HEADERS = ("task", "queue", "state", "error")
ROW = ("01a22fe3726477df9b0812ae93aac8ad", "报表-夜间", "READY", "-")


def drawn(rows: list[tuple[str, ...]], width: int) -> list[str]:
    console = Console(file=io.StringIO(), width=width, highlight=False, color_system=None, force_terminal=True)
    console.print(render_table(HEADERS, rows, width=width))
    file = console.file
    assert isinstance(file, io.StringIO)
    return [line.rstrip() for line in file.getvalue().splitlines()]


def test_a_table_that_fits_has_aligned_columns() -> None:
    head, first, second = drawn([ROW, (ROW[0], "email", "RUNNING", "BROKEN")], 80)

    assert [
        cell_len(line.split(word)[0]) for line, word in ((head, "state"), (first, "READY"), (second, "RUNNING"))
    ] == [cell_len(head.split("state")[0])] * 3


def test_what_does_not_fit_is_a_block_a_row_without_what_says_nothing() -> None:
    assert drawn([ROW], 40) == [ROW[0], "  queue 报表-夜间 · state READY"]


def test_no_rows_are_said_to_be_none() -> None:
    assert drawn([], 40) == ["nothing"]


@pytest.mark.parametrize("width", [33, 48, 64, 80, 200])
def test_an_id_is_never_cut_and_no_line_is_wider_than_the_terminal(width: int) -> None:
    lines = drawn([ROW, ROW], width)

    assert sum(line.startswith(ROW[0]) for line in lines) == 2
    assert all(cell_len(line) <= width for line in lines)


@given(
    cells=st.lists(st.text(st.sampled_from("ab 数据·e\u0301"), max_size=30), min_size=4, max_size=4),
    width=st.integers(8, 120),
)
def test_no_character_is_lost(cells: list[str], width: int) -> None:
    text = "".join(drawn([tuple(cells)], width))

    for cell in cells:
        assert sum(text.count(character) for character in set(cell) - {" "}) >= sum(
            cell.count(character) for character in set(cell) - {" "}
        )
