"""Tells whether a task has left anything in a session that it may need later, such as a setting, a lock or a cursor.

A wrong "no" would lose a lock or a tenant's setting, whereas a wrong "yes" only keeps a connection open. So a statement
counts as stateless only if its kind and all its functions are known to be.
"""

import re
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from orbit_sdk.worker.internals.django import add_execute_wrapper, remove_execute_wrapper

_QUOTED_OR_COMMENT = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|--[^\n]*|/\*(?!M?!).*?\*/""", re.DOTALL)
# The effects of these end with the statement or its transaction.
_STATELESS_KIND = re.compile(
    r"[\s(]*(select|with|insert|update|delete|savepoint|release|rollback|set\s+(local|constraints))\b"
)
_INSERT_TARGET = re.compile(r"\binsert\s+(ignore\s+)?into\s+[\w.?]+")
# Any other INTO creates a table or sets a variable. So can MySQL's @name, and a second statement can do anything.
_MAY_SET = re.compile(r"\b(into|sql_calc_found_rows)\b|@[\w?]|;\s*\S")
_CALL = re.compile(r"(?<![\w.?])([\w.?]++)\s*\(")
# The words that precede a parenthesis in the SQL of Django's ORM and of Orbit.
_STATELESS_WORDS = frozenset(
    """
    all and any array as between by case conflict distinct else except exists filter from group having ilike in index
    intersect join lateral like limit not on or over regexp returning row select set then union update using values when
    where with xor

    avg bit_and bit_or bit_xor bool_and bool_or count max min stddev_pop stddev_samp sum var_pop var_samp any_value
    array_agg group_concat jsonb_agg string_agg cume_dist dense_rank first_value lag last_value lead nth_value ntile
    percent_rank rank row_number

    cast char coalesce convert datetime decimal greatest if ifnull least nullif numeric varchar
    abs ceiling exp floor ln log mod pow power rand random round sign sqrt
    char_length chr concat concat_ws instr left length lower lpad ltrim md5 regexp_like repeat replace reverse right
    rpad rtrim sha2 strpos substr substring trim unaccent upper
    clock_timestamp convert_tz current_timestamp date date_format date_trunc dayofweek extract now statement_timestamp
    time utc_timestamp week weekday yearweek gen_random_uuid uuid uuid_v4 uuid_v7 uuidv4 uuidv7
    date_sub makedate microsecond quarter time_to_sec timestampdiff year
    array_length json_array json_contains json_contains_path json_extract json_object json_unquote json_value
    jsonb_build_array jsonb_build_object to_jsonb unnest
    phraseto_tsquery plainto_tsquery setweight similarity to_tsquery to_tsvector ts_headline ts_rank
    websearch_to_tsquery
    pg_advisory_xact_lock pg_notify pg_try_advisory_xact_lock
    """.split()  # noqa: SIM905
)


def leaves_state(sql: object) -> bool:
    if not isinstance(sql, str):  # psycopg also takes bytes and composed statements.
        return True
    # A quoted name or a string becomes "?", which is no known word.
    words = _QUOTED_OR_COMMENT.sub(lambda match: " " if match[0][0] in "-/" else "?", sql).lower()
    if _STATELESS_KIND.match(words) is None:
        return True
    words = _INSERT_TARGET.sub("values", words)
    return _MAY_SET.search(words) is not None or not _STATELESS_WORDS.issuperset(_CALL.findall(words))


class SessionWatch:
    """Follows the use of a connection's session until `stop`."""

    def __init__(self, connection: Any, is_own_statement: Callable[[], bool]) -> None:
        self.connection = connection
        self._is_own_statement = is_own_statement
        self._has_state = False
        self._cursors: WeakSet[Any] = WeakSet()
        # These may have run `copy()` or `callproc()`, which bypass the execute wrappers.
        self._cursors_without_statement: list[Any] = []
        self._was_wrapped = "create_cursor" in vars(connection)
        self._create_cursor = connection.create_cursor
        connection.create_cursor = self._note_cursor
        add_execute_wrapper(connection, self._note_statement)

    @property
    def is_needed(self) -> bool:
        """Whether the task would notice if its next query used another session."""
        connection = self.connection
        if connection.in_atomic_block or not connection.autocommit:
            return True
        return self._has_state or bool(self._cursors_without_statement) or any(map(_is_open, self._cursors))

    def stop(self) -> None:
        remove_execute_wrapper(self.connection, self._note_statement)
        if self._was_wrapped:
            self.connection.create_cursor = self._create_cursor
        else:
            del self.connection.create_cursor

    def _note_cursor(self, *args: Any, **kwargs: Any) -> Any:
        cursor = self._create_cursor(*args, **kwargs)
        if not self._has_state:
            self._cursors.add(cursor)
            self._cursors_without_statement.append(cursor)
        return cursor

    def _note_statement(
        self, execute: Callable[..., object], sql: object, params: object, many: bool, context: dict[str, Any]
    ) -> object:
        cursor = context["cursor"].cursor
        if cursor in self._cursors_without_statement:
            self._cursors_without_statement.remove(cursor)
        if not self._has_state and not self._is_own_statement():  # Orbit restores whatever it changes.
            self._has_state = leaves_state(sql)
        return execute(sql, params, many, context)


def _is_open(cursor: Any) -> bool:
    # PostgreSQL's drivers set `closed`, and MySQL's forget the connection.
    return not getattr(cursor, "closed", False) and getattr(cursor, "connection", True) is not None
