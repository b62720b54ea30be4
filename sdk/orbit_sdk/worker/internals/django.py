"""The undocumented names of Django."""

import sys
from collections.abc import Callable, Iterable
from functools import cache, partial
from importlib import import_module
from types import ModuleType
from typing import Any

from orbit_sdk.worker.internals.checking import Names, expect

# These make up the interface of a database backend, so other modules use them directly.
_BACKEND_INTERFACE = (
    *("allow_thread_sharing", "autocommit", "close_if_health_check_failed", "close_if_unusable_or_obsolete"),
    *("close_at", "inc_thread_sharing"),
    *("closed_in_transaction", "connection", "create_cursor", "ensure_connection", "errors_occurred"),
    *("get_connection_params", "get_new_connection", "health_check_done", "in_atomic_block", "init_connection_state"),
    *("is_usable", "needs_rollback", "queries_log", "settings_dict", "validate_no_broken_transaction"),
    "wrap_database_errors",
)
# A connection's private lists and flags, for which the functions below are provided.
_BOOKKEEPING = ("atomic_blocks", "commit_on_exit", "execute_wrappers", "run_on_commit", "savepoint_ids")
NAMES = (
    # A third argument builds an instance, for the attributes that the class itself lacks. The dummy backend is checked
    # instead of the project's, because it imports no driver.
    Names("django.db.backends.dummy.base:DatabaseWrapper", _BACKEND_INTERFACE + _BOOKKEEPING, lambda kind: kind({})),
    Names("django.db.transaction:Atomic", ("_from_testcase", "durable"), lambda kind: kind(None, True, False)),
    Names("django.db.utils:ConnectionHandler", ("create_connection", "settings")),
    Names("django.db.models.deletion:Collector", ("can_fast_delete",)),
    Names("django.core.management.base:BaseCommand", ("_called_from_command_line",)),
    Names("django.core.signals:request_started", ("receivers",)),
    Names("django.utils.autoreload", ("get_child_arguments",)),
    Names("django.tasks.backends.immediate:ImmediateBackend", ("_execute_task",)),
    Names("django.tasks.base:TaskResult", ("_return_value",)),
)


@cache
def check_django() -> None:
    expect(NAMES)


def open_blocks(connection: Any) -> list[Any]:
    """Return the connection's open `atomic` blocks, the outermost first."""
    return list(connection.atomic_blocks)


def has_test_case_block(blocks: Iterable[object]) -> bool:
    return any(getattr(block, "_from_testcase", False) for block in blocks)


def is_in_durable_block(connection: Any) -> bool:
    return any(getattr(block, "durable", False) for block in connection.atomic_blocks)


def runs_commit_hooks(connection: Any) -> bool:
    """Return whether an `on_commit` callback that is registered now would be run.

    It would not under manual transaction management, or in a `TestCase`, which may count the hooks.
    """
    if not connection.in_atomic_block:
        return bool(connection.get_autocommit())
    if not connection.commit_on_exit:  # The outermost block was entered with autocommit off.
        return False
    return not has_test_case_block(connection.atomic_blocks)


def commit_hooks(connection: Any) -> list[Callable[[], object]]:
    return [callback for _, callback, *_ in connection.run_on_commit]


def take_commit_hooks(connection: Any, start: int) -> list[Callable[[], object]]:
    hooks = commit_hooks(connection)[start:]
    del connection.run_on_commit[start:]
    return hooks


def savepoints_of(connection: Any) -> list[str | None]:
    """Return the connection's own list of savepoints. None stands for an inner block without one."""
    names: list[str | None] = connection.savepoint_ids
    return names


def replace_savepoints(connection: Any, names: list[str | None]) -> None:
    connection.savepoint_ids = names


def add_execute_wrapper(connection: Any, wrapper: Callable[..., object]) -> None:
    """Install a lasting wrapper. It goes first, because an `execute_wrapper()` block removes the last one."""
    if wrapper not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, wrapper)


def remove_execute_wrapper(connection: Any, wrapper: Callable[..., object]) -> None:
    if wrapper in connection.execute_wrappers:
        connection.execute_wrappers.remove(wrapper)


def take_pools() -> list[object]:
    """Make a forked child forget its parent's connection pools, and return them.

    The caller must keep them, because closing or garbage-collecting one would end the parent's sessions.
    """
    all_pools: list[object] = []
    for vendor in ("postgresql", "oracle"):
        wrapper = getattr(sys.modules.get(f"django.db.backends.{vendor}.base"), "DatabaseWrapper", None)
        pools = getattr(wrapper, "_connection_pools", {})
        all_pools.extend(pools.values())
        pools.clear()
    return all_pools


def can_delete_in_sql(rows: Any, using: str) -> bool:
    """Whether deleting a queryset involves no foreign keys and no receivers of signals."""
    return bool(import_module("django.db.models.deletion").Collector(using).can_fast_delete(rows))


def is_from_command_line(command: Any) -> bool:
    return bool(command._called_from_command_line)


def mark_as_from_command_line(command: Any) -> None:
    command._called_from_command_line = True


def command_line() -> list[str]:
    """The arguments that start this program again."""
    return [sys.executable, *import_module("django.utils.autoreload").get_child_arguments()[1:]]


def admin_sites() -> list[Any]:
    # This name is not in NAMES, because checking it would import the admin in projects that do not use it.
    expect([Names("django.contrib.admin.sites", ("all_sites",))])
    return list(getattr(import_module("django.contrib.admin.sites"), "all_sites", ()))


def count_receivers(signal: Any) -> int:
    return len(signal.receivers)


def set_return_value(result: object, value: object) -> None:
    object.__setattr__(result, "_return_value", value)


def run_immediately(backend: Any, result: object) -> None:
    backend._execute_task(result)


def convert_return_values(immediate: ModuleType, convert: Callable[..., object]) -> None:
    """Make ImmediateBackend's module call `convert` with Django's own conversion function and the return value."""
    if hasattr(immediate, "normalize_json"):
        vars(immediate).update(normalize_json=partial(convert, immediate.normalize_json))
