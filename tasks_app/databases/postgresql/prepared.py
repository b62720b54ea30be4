"""Prepares the statements that a direct connection runs often, because planning a short one costs more than running it.

Only a `Preparable` statement is prepared. It then runs through EXECUTE, so it can still share a packet with others.
Its *shape* is its text with the types of its values. The session never plans a shape again for particular values.
"""

import re
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from datetime import datetime
from itertools import count
from types import NoneType
from typing import Any, Final

from tasks_app.databases.dialect import Preparable, Query, placeholders

USES_BEFORE_PREPARING: Final = 4
STATEMENTS_MAX: Final = 64  # for each connection, because the server keeps their plans in memory
VALUES_MAX: Final = 256  # A larger batch has a rare shape, and its tasks share the cost of planning.
_COUNTED_MAX: Final = 1024
# A migration has changed the type of a selected column, or something has dropped the statement.
STALE_STATES: Final = frozenset({"0A000", "26000"})
# Text gets its type from its place in the statement, as a literal does.
_TYPES: Final = ((bool, "boolean"), (int, "bigint"), (bytes, "bytea"), (datetime, "timestamptz"), (str, "unknown"))

type _Shape = tuple[str, tuple[type, ...]]


class PreparedStatements:
    """Those of one session."""

    def __init__(self) -> None:
        self._uses: Counter[_Shape] = Counter()
        self._calls: OrderedDict[_Shape, tuple[str, str]] = OrderedDict()  # name and EXECUTE; the last used goes last
        self._numbers = count(1)

    def shorten(self, sql: str, values: Sequence[Any], send: Callable[[str], object]) -> Query:
        """Returns the EXECUTE for a statement, or the statement itself. `send` runs a PREPARE if one is due."""
        if not isinstance(sql, Preparable) or len(values) > VALUES_MAX:
            return sql, values
        shape = sql, tuple(map(type, values))
        if shape not in self._calls:
            if len(self._uses) > _COUNTED_MAX:
                self._uses.clear()
            self._uses[shape] += 1
            if self._uses[shape] < USES_BEFORE_PREPARING:
                return sql, values
            self._prepare(shape, send)
        self._calls.move_to_end(shape)
        _, call = self._calls[shape]
        return call, [value for value in values if value is not None]

    def _prepare(self, shape: _Shape, send: Callable[[str], object]) -> None:
        del self._uses[shape]
        if len(self._calls) >= STATEMENTS_MAX:
            _, (unused_name, _) = self._calls.popitem(last=False)
            send(f"DEALLOCATE {unused_name}")
        sql, kinds = shape
        name, types = f"orbit_{next(self._numbers)}", [_type_of(kind) for kind in kinds if kind is not NoneType]
        declared, passed = (f"({', '.join(types)})", f"({placeholders(types)})") if types else ("", "")
        send(f"PREPARE {name}{declared} AS {_numbered(sql, kinds)}")
        self._calls[shape] = name, f"EXECUTE {name}{passed}"


def _type_of(kind: type) -> str:
    for known, name in _TYPES:
        if issubclass(kind, known):
            return name
    raise TypeError(f"a prepared statement takes no {kind.__name__}")


def _numbered(sql: str, kinds: Sequence[type]) -> str:
    numbers = count(1)
    parameters = ("NULL" if kind is NoneType else f"${next(numbers)}" for kind in kinds)
    return re.sub("%[s%]", lambda match: "%" if match[0] == "%%" else next(parameters), sql)
