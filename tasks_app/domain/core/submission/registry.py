"""Gives handlers and resource keys their refs, by creating their rows on first use.

The rows are created in a separate transaction. One that needs a missing ref raises `Unregistered`, and its caller
registers what is missing and tries again.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from tasks_app.databases.dialect import insert_statement
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.queries.reads import TaskView

Handler = tuple[str, str]  # name, version

_CACHE_SIZE_MAX = 10_000
# (namespace, name, version) -> ref. A handler's row never changes and is never deleted.
_cache: dict[tuple[str, str, str], int] = {}


class Refs(NamedTuple):
    handlers: Mapping[Handler, int]
    resource_keys: Mapping[str, int]


class Unregistered(Exception):
    """These handlers and resource keys must be passed to `register` before the tasks can be inserted."""

    def __init__(self, handlers: Sequence[Handler], resource_keys: Sequence[str]) -> None:
        super().__init__(handlers, resource_keys)
        self.handlers = handlers
        self.resource_keys = resource_keys


def require_refs(namespace_id: str, tasks: Sequence[TaskView], resource_refs: Mapping[str, int]) -> Refs:
    """Returns the tasks' refs from the cache and `resource_refs`, without a query. Raises Unregistered."""
    handlers = {(task.handler, task.handler_version) for task in tasks}
    resource_keys = {task.resource_key for task in tasks if task.resource_key is not None}
    cached = cached_handler_refs(namespace_id, handlers)
    missing_handlers = handlers - cached.keys()
    missing_keys = resource_keys - resource_refs.keys()
    if missing_handlers or missing_keys:
        raise Unregistered(sorted(missing_handlers), sorted(missing_keys))
    return Refs(cached, resource_refs)


def register(namespace_id: str, handlers: Sequence[Handler], resource_keys: Sequence[str]) -> None:
    if handlers:
        handler_refs(namespace_id, handlers)
    if resource_keys:
        rows = [(namespace_id, key, 0) for key in resource_keys]
        _insert_absent("orbit_resource_key", ("namespace_id", "resource_key", "held"), rows)


def cached_handler_refs(namespace_id: str, handlers: Iterable[Handler]) -> dict[Handler, int]:
    refs = {handler: _cache.get((namespace_id, *handler)) for handler in handlers}
    return {handler: ref for handler, ref in refs.items() if ref is not None}


def handler_refs(namespace_id: str, handlers: Sequence[Handler], *, with_steps: bool = False) -> dict[Handler, int]:
    """Returns the ref of each handler, and registers those that are new to the namespace.

    A handler has a second row, `with_steps`, for tasks that have recorded steps. Only some workers may claim those.
    """

    def read(tx: Tx) -> dict[Handler, int]:
        pairs = ", ".join(["(%s, %s)"] * len(handlers))
        rows = tx.rows(
            "SELECT handler, handler_version, handler_ref FROM orbit_handler WHERE namespace_id = %s"
            f" AND with_steps = %s AND (handler, handler_version) IN ({tx.dialect.row_list(pairs)})",
            [namespace_id, with_steps, *(part for handler in handlers for part in handler)],
        )
        return {(handler, version): int(ref) for handler, version, ref in rows}

    refs = run_transaction(read)
    missing = [(namespace_id, *handler, with_steps) for handler in handlers if handler not in refs]
    if missing:
        _insert_absent("orbit_handler", ("namespace_id", "handler", "handler_version", "with_steps"), missing)
        refs = run_transaction(read)
    # This saves the ledger a query for the handler's version when a task ends.
    watches.remember_versions({ref: version for (_, version), ref in refs.items()})
    if not with_steps:  # The cache serves new tasks, so it has only the rows without steps.
        if len(_cache) > _CACHE_SIZE_MAX:
            _cache.clear()
        _cache.update({(namespace_id, *handler): ref for handler, ref in refs.items()})
    return refs


def _insert_absent(table: str, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
    run_transaction(lambda tx: tx.execute(*tx.dialect.insert_ignore(insert_statement(table, columns, rows))))
