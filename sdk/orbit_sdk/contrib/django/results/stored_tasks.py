"""Opens the tables of a derived database, and builds the tasks and attempts of the HTTP API from their rows.

A row becomes a *document*, which must equal the JSON object that the API would return. In SQL, `{orbit}` stands for the
prefix of Orbit's tables, and `t` is the task. A `task_id` argument may also be a reference. `TagIndex` builds the
searches by tag, as a union of *seeks*, which are ranges of an index.

Whatever transaction the project has open, a read must see exactly what is committed, must leave no lock that would
block a migration of Orbit, and must not break that transaction if it fails.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contract.child_counts import count_children
from orbit_sdk.contract.tag_index import Query, TagIndex, Wanted, ids_query, shared_tasks_sql
from orbit_sdk.contract.task_fields import STORED_OPTIONS
from orbit_sdk.contrib.django.server.derived import derived_database
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.encoding.typed_json import read
from orbit_sdk.encoding.wire import without_none
from orbit_sdk.models.children import ChildCounts
from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.models.waits import WaitingFor
from orbit_sdk.states import Policy, RetryMode
from orbit_sdk.tasks.reading import CANCELABLE, FoundTask, TagSearch, with_shared_tasks

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_ID_LEAD_MS = 2000  # A task's ID begins with a time, which is less than this far ahead of the task's `created_at`.
_JSON_COLUMNS = ("payload", "result", "error", "tags")
# A subquery and not a join, so that stale statistics cannot make the planner scan all tasks of the namespace.
_IN_NAMESPACE = """(
    SELECT COUNT(*) FROM {orbit}orbit_namespace own
    JOIN {orbit}orbit_application a ON a.application_id = own.application_id
    WHERE own.namespace_id = t.namespace_id AND a.name = %s AND own.name = %s
) = 1"""
_TASK_COLUMNS = (
    *("task_id", "queue_id", "handler", "handler_version", "payload_version", "payload", "priority", "state"),
    *("revision", "attempts", "max_attempts", "losses", "available_at", "deadline_at"),
    *("resource_key", "created_at", "updated_at", "finished_at", "result", "error"),
    *("cancel_requested_at", "replayed_from", "replayed_as", "superseded_by", "plan_id", "parent_task_id", "yields"),
    *("retry_mode", "initial_backoff_ms", "max_backoff_ms", "multiplier", "policy", "is_sensitive", "erased_at"),
    *("retry_on_request", "tags", "sequence_continues", *STORED_OPTIONS),
)
# The alias of the table in `_TASK`, for each column that is not in the task's own row.
_JOINED_TABLES = {"handler": "h", "handler_version": "h", "resource_key": "k", "policy": "n"}
_SELECTED = ", ".join(f"{_JOINED_TABLES.get(name, 't')}.{name}" for name in _TASK_COLUMNS)
_TASK = f"""
    SELECT {_SELECTED}, t.reference
    FROM {{orbit}}orbit_task t
    LEFT JOIN {{orbit}}orbit_namespace n ON n.namespace_id = t.namespace_id
    LEFT JOIN {{orbit}}orbit_handler h ON h.handler_ref = t.handler_ref
    LEFT JOIN {{orbit}}orbit_resource_key k ON k.resource_ref = t.resource_ref
"""
_TASK_ID = "SELECT t.task_id FROM {orbit}orbit_task t"
# A call of a `unique` task creates no task if an equal one is unfinished. This finds that task.
_JOINED = "SELECT task_id FROM {orbit}orbit_joined_call WHERE reference = %s"
_STATE = "SELECT t.task_id, t.state, t.attempts, t.replayed_as, t.replayed_from, t.plan_id FROM {orbit}orbit_task t"
_PROGRESS = """
    SELECT progress_percent AS percent, progress_message AS message FROM {orbit}orbit_attempt
    WHERE task_id = %s AND progress_percent IS NOT NULL ORDER BY number DESC LIMIT 1
"""
# A row of `orbit_wait` outlasts its wait. A retry or a snooze has one too, but is in the lane BACK_OFF (4).
_WAIT = """
    SELECT w.signals, w.child_id, w.until, t.available_at
    FROM {orbit}orbit_task t JOIN {orbit}orbit_wait w ON w.task_id = t.task_id
    WHERE t.task_id = %s AND t.state = 'SCHEDULED' AND t.lane <> 4 AND w.attempt = t.attempts
"""
_ATTEMPTS = """
    SELECT attempt_id, number AS attempt, state, worker_name, started_at, finished_at, error,
        task_id, progress_percent, progress_message, late_report, late_report_at
    FROM {orbit}orbit_attempt
"""
_NAMESPACE_ID = """(
    SELECT own.namespace_id FROM {orbit}orbit_namespace own
    JOIN {orbit}orbit_application a ON a.application_id = own.application_id WHERE a.name = %s AND own.name = %s
)"""
_HANDLER_REFS = f"SELECT handler_ref FROM {{orbit}}orbit_handler WHERE namespace_id = {_NAMESPACE_ID}"
# `found` is the subquery of `cancelable_with_tag`.
_PARENT_ID = "(SELECT t.parent_task_id FROM {orbit}orbit_task t WHERE t.task_id = found.task_id)"

Row = dict[str, Any]
_MYSQL_OPTIONS = {"isolation_level": "read committed", "charset": "utf8mb4"}  # also Django's defaults


class StoredTasks:
    """Reads the tasks of one namespace.

    A method that finds no task returns None instead of an empty result, because these may be the wrong tables.
    """

    def __init__(self, tables: OrbitTables, application: str, namespace: str) -> None:
        self._tables = tables
        self._names = (application, namespace)  # the parameters of `_IN_NAMESPACE` and `_NAMESPACE_ID`

    def task(self, task_id: str) -> Task | None:
        row = self._find(_TASK, task_id)
        if row is None:
            return None
        document = _task_document(row)
        if row["attempts"]:
            progress = self._tables.rows(_PROGRESS, row["task_id"])
            if progress:
                document["progress"] = without_none(progress[0])
        task: Task = read(Task, document, "task")
        return task

    def attempts(self, task_id: str) -> list[Attempt] | None:
        task = self._find(_TASK_ID, task_id)
        if task is None:
            return None
        return _attempts(self._tables.rows(f"{_ATTEMPTS} WHERE task_id = %s ORDER BY number", task["task_id"]))

    def with_tag(self, search: TagSearch) -> list[FoundTask] | None:
        query = self._matching_ids(search, "DESC", search.limit)
        if query is None:
            return None
        task_ids = [task_id for (task_id,) in self._select(*query)]
        if not task_ids:
            return None
        in_page = f"task_id IN ({_placeholders(task_ids)})"
        rows = self._tables.rows(f"{_TASK} WHERE t.{in_page} ORDER BY t.task_id DESC", *task_ids)
        attempts_by_task = defaultdict(list)
        for attempt in self._tables.rows(f"{_ATTEMPTS} WHERE {in_page} ORDER BY number", *task_ids):
            attempts_by_task[attempt["task_id"]].append(attempt)
        return [_found_task(row, attempts_by_task[row["task_id"]], row["reference"]) for row in rows]

    def cancelable_with_tag(self, tag: str) -> dict[str, str | None] | None:
        """Return the tasks that a cancel by this tag would reach, in the form of `TaskReader.cancelable_with_tag`."""
        # `_matching_ids` ignores the search's own limit, and None means no limit.
        query = self._matching_ids(TagSearch(tag, limit=0, states=CANCELABLE), "ASC", None)
        if query is None:
            return None
        sql, values = query
        rows = self._tables.rows(f"SELECT found.task_id, {_PARENT_ID} AS parent_id FROM ({sql}) found", *values)
        # These debounced or unique tasks may lack the tag, but do the work of a call that has it.
        shared = self._select(shared_tasks_sql(_NAMESPACE_ID, "{orbit}"), [*self._names, tag])
        parent_ids = {row["task_id"]: row["parent_id"] for row in rows}
        return with_shared_tasks(parent_ids, [task_id for task_id, _ in shared]) or None

    def _matching_ids(self, search: TagSearch, direction: str, limit: int | None) -> Query | None:
        handler_refs = self._handler_refs(search.handlers)
        if search.handlers and not handler_refs:
            return None
        index = TagIndex(self._select, self._tables.connection.vendor, "{orbit}")
        states = [str(state) for state in search.states]
        wanted = Wanted((_NAMESPACE_ID, self._names), search.tag, states, handler_refs)
        return ids_query(index.seeks(wanted), _conditions(index, wanted, search.before), direction, limit)

    def _handler_refs(self, handlers: Sequence[str]) -> list[int]:
        if not handlers:
            return []
        rows = self._select(f"{_HANDLER_REFS} AND handler IN ({_placeholders(handlers)})", [*self._names, *handlers])
        return [handler_ref for (handler_ref,) in rows]

    def _select(self, sql: str, values: Sequence[Any]) -> list[Iterable[Any]]:
        return [row.values() for row in self._tables.rows(sql, *values)]

    def child_counts(self, task_id: str) -> ChildCounts | None:
        task = self._find(_TASK_ID, task_id)
        if task is None:
            return None
        counts = count_children(self._select, task["task_id"], table_prefix="{orbit}")
        return ChildCounts(**counts)

    def waiting_for(self, task_id: str) -> WaitingFor | None:
        task = self._find(_TASK_ID, task_id)
        if task is None:
            return None
        for wait in self._tables.rows(_WAIT, task["task_id"]):
            # A task that keeps restarting without progress resumes later than it has asked to.
            until_us = None if wait["until"] is None else max(wait["until"], wait["available_at"])
            until = None if until_us is None else _EPOCH + timedelta(microseconds=until_us)
            return WaitingFor(tuple(decode(wait["signals"])), wait["child_id"] is not None, until)
        return WaitingFor()

    def states(self, task_ids: list[str]) -> list[Row]:
        sql = f"{_STATE} WHERE t.task_id IN ({_placeholders(task_ids)}) AND {_IN_NAMESPACE}"
        return self._tables.rows(sql, *task_ids, *self._names)

    def database_id(self) -> str | None:
        rows = self._tables.rows("SELECT database_id FROM {orbit}orbit_database_identity")
        return rows[0]["database_id"] if rows else None

    def _find(self, select: str, task_id: str) -> Row | None:
        """Run `select` for the task with this ID, or else with this reference."""
        rows = self._rows_with(select, "task_id", task_id)
        if rows:
            return rows[0]
        rows = self._rows_with(select, "reference", task_id)
        for call in self._tables.rows(_JOINED, task_id):
            rows += self._rows_with(select, "task_id", call["task_id"])
        # An idempotency key can be used again once its record is pruned. Its reference then means the newest task.
        return max(rows, key=lambda row: str(row["task_id"]), default=None)

    def _rows_with(self, select: str, column: str, value: str) -> list[Row]:
        return self._tables.rows(f"{select} WHERE t.{column} = %s AND {_IN_NAMESPACE}", value, *self._names)


def _conditions(index: TagIndex, wanted: Wanted, before: Task | datetime | None) -> list[Query]:
    """Return the SQL conditions of a search. `g` is the row in the table of tags."""
    conditions: list[Query] = []
    task_clauses = ["1 = 1"]
    for column, values in (("t.handler_ref", wanted.handler_refs), ("t.state", wanted.states)):
        if values:
            task_clauses.append(f"{column} IN ({_placeholders(values)})")
    if isinstance(before, Task):
        conditions.append(("g.task_id < %s", [before.task_id]))
    elif before is not None:
        before_us = (before - _EPOCH) // timedelta(microseconds=1)
        # The index has no times, but an ID begins with its time in milliseconds, so a bound on it narrows the read.
        id_bound = f"{before_us // 1000 + _ID_LEAD_MS:012x}"
        conditions.append(("g.task_id < %s", [id_bound]))
        task_clauses.append(f"t.created_at < {before_us:d}")
    task_condition = (" AND ".join(task_clauses), [*wanted.handler_refs, *wanted.states])
    return [*conditions, index.task_matches(task_condition)]


def _placeholders(values: Sized) -> str:
    return ", ".join(["%s"] * len(values))


def _found_task(row: Row, attempts: list[Row], reference: str | None) -> FoundTask:
    document = _task_document(row)
    for attempt in attempts:
        percent = attempt["progress_percent"]
        if percent is not None:
            document["progress"] = without_none({"percent": percent, "message": attempt["progress_message"]})
    return FoundTask(read(Task, document, "task"), _attempts(attempts), reference)


def _attempts(rows: list[Row]) -> list[Attempt]:
    return [read(Attempt, _attempt_document(row), "attempt") for row in rows]


def _task_document(row: Row) -> dict[str, Any]:
    columns = {name: row[name] for name in _TASK_COLUMNS}
    backoff = {name: columns.pop(name) for name in ("initial_backoff_ms", "max_backoff_ms", "multiplier")}
    retry = {"mode": columns.pop("retry_mode")}
    if columns.pop("retry_on_request"):
        retry["mode"] = RetryMode.ON_REQUEST.value
    if retry["mode"] != RetryMode.NEVER:
        retry |= {"max_attempts": row["max_attempts"], **backoff}
    shows_priority = columns.pop("policy") == Policy.STRICT or row["priority"]
    # The API omits members that have their default value. Here they are None, and `_document` drops them.
    computed = {
        "priority": row["priority"] if shows_priority else None,
        "revision": str(row["revision"]),
        "losses": row["losses"] or None,
        "yields": row["yields"] or None,
        "cancel_requested": True if columns.pop("cancel_requested_at") else None,
        "sequence_on_failure": "continue" if columns.pop("sequence_continues") else None,
        "retry": retry,
    }
    if columns.pop("is_sensitive"):
        computed |= {"sensitive": True, "payload": "null"}  # The payload is hidden.
    return _document(columns | computed)


def _attempt_document(row: Row) -> dict[str, Any]:
    columns = dict(row)
    del columns["task_id"], columns["progress_percent"], columns["progress_message"]
    received_at = columns.pop("late_report_at")
    if row["late_report"] is not None:
        report = decode(row["late_report"])
        members = {name: report.get(name) for name in ("outcome", "result", "error")}
        columns["late_report"] = _document(members | {"received_at": received_at})
    return _document(columns)


def _document(columns: Row) -> dict[str, Any]:
    document = without_none(columns)
    for name, value in document.items():
        if name in _JSON_COLUMNS:
            document[name] = decode(value)
        elif name.endswith("_at"):
            # Release 2.0.0 accepted deadlines from before the year 1, which a datetime cannot hold.
            document[name] = format_instant(_EPOCH + timedelta(microseconds=max(value, 0)))
    return document


@dataclass(frozen=True)
class OrbitTables:
    connection: BaseDatabaseWrapper
    prefix: str

    def rows(self, sql: str, *params: str) -> list[Row]:
        with self.connection.cursor() as cursor:
            cursor.execute(sql.format(orbit=self.prefix.replace("%", "%%")), params)
            names = [column[0] for column in cursor.description]
            return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def orbit_tables() -> AbstractContextManager[OrbitTables]:
    derived = derived_database()
    open_tables = {"postgresql": _postgresql, "mysql": _mysql, "sqlite": _sqlite}[derived.vendor]
    return open_tables(connections[derived.alias], derived.name)


@contextmanager
def _postgresql(project: BaseDatabaseWrapper, schema: str) -> Iterator[OrbitTables]:
    """Use the project's connection, unless its transaction reads from a snapshot, which may be out of date."""
    tables = OrbitTables(project, f"{schema}.")
    if project.get_autocommit():
        yield tables
    elif tables.rows("SHOW transaction_isolation") == [{"transaction_isolation": "read committed"}]:
        with transaction.atomic(using=project.alias):
            yield tables
            project.set_rollback(True)  # Rolling back to the savepoint releases the locks on the tables.
    else:
        # The second connection bypasses the pool, whose connections may all belong to requests that want a second one.
        with _second_connection(project, OPTIONS={**project.settings_dict["OPTIONS"], "pool": False}) as connection:
            yield OrbitTables(connection, tables.prefix)


@contextmanager
def _mysql(project: BaseDatabaseWrapper, database: str) -> Iterator[OrbitTables]:
    project_options = project.settings_dict["OPTIONS"]
    options = project_options | _MYSQL_OPTIONS
    has_needed_options = all(project_options.get(name, value) == value for name, value in _MYSQL_OPTIONS.items())
    # A transaction would keep metadata locks on Orbit's tables until it ends, which would block a migration.
    can_share = project.get_autocommit() and has_needed_options
    with nullcontext(project) if can_share else _second_connection(project, OPTIONS=options) as connection:
        yield OrbitTables(connection, f"{project.ops.quote_name(database)}.")


@contextmanager
def _sqlite(project: BaseDatabaseWrapper, path: str) -> Iterator[OrbitTables]:
    uri = f"{Path(path).as_uri()}?mode=ro"  # This mode does not create a missing file.
    with _second_connection(project, NAME=uri, OPTIONS={}) as connection:
        yield OrbitTables(connection, "")


def _second_connection(project: BaseDatabaseWrapper, **changes: object) -> closing[BaseDatabaseWrapper]:
    return closing(type(project)({**project.settings_dict, "AUTOCOMMIT": True, **changes}, project.alias))
