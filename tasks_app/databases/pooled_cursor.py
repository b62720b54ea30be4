"""A cursor that needs a connection only while it executes, because it reads all results at once.

A driver's cursor that outlived its statement or transaction would use a connection that another thread has borrowed.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import islice
from typing import Any, NamedTuple, Self

from django.db.backends.utils import CursorWrapper

Row = tuple[Any, ...]


class _Result(NamedTuple):
    rows: Iterator[Row] = iter(())
    rowcount: int = -1
    description: Sequence[Sequence[object]] | None = None
    lastrowid: int | None = None


class PooledCursor:
    """A DB-API cursor that borrows a connection for each `execute`.

    `no_rows` is what the driver's `fetchmany()` returns after the last row. Django reads until it gets that value.
    """

    def __init__(
        self,
        borrow_cursor: Callable[[], AbstractContextManager[CursorWrapper]],
        *,
        has_result_sets: bool,
        no_rows: Sequence[Row],
    ) -> None:
        self._borrow_cursor = borrow_cursor
        self._has_result_sets = has_result_sets
        self._no_rows = no_rows
        self._make_current(_Result())
        self._later_results: deque[_Result] = deque()

    def execute(self, sql: str, params: Sequence[Any] | None = None) -> Self:
        return self._run(lambda cursor: cursor.execute(sql, params))

    def executemany(self, sql: str, param_list: Sequence[Sequence[Any]]) -> Self:
        return self._run(lambda cursor: cursor.executemany(sql, param_list))

    def _run(self, send: Callable[[CursorWrapper], object]) -> Self:
        self.close()
        with self._borrow_cursor() as cursor:
            send(cursor)
            results = deque([_read(cursor)])
            while self._has_result_sets and cursor.nextset():
                results.append(_read(cursor))
        self._make_current(results.popleft())
        self._later_results = results
        return self

    def _make_current(self, result: _Result) -> None:
        self._rows, self.rowcount, self.description, self.lastrowid = result

    def nextset(self) -> bool | None:
        if not self._later_results:
            return None
        self._make_current(self._later_results.popleft())
        return True

    def fetchone(self) -> Row | None:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> Sequence[Row]:
        return list(islice(self._rows, size)) or self._no_rows

    def fetchall(self) -> list[Row]:
        return list(self._rows)

    def close(self) -> None:
        self._rows = iter(())
        self._later_results.clear()

    def __iter__(self) -> Iterator[Row]:
        return self._rows

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _read(cursor: CursorWrapper) -> _Result:
    description = cursor.description
    rows = () if description is None else cursor.fetchall()
    return _Result(iter(rows), cursor.rowcount, description, getattr(cursor, "lastrowid", None))
