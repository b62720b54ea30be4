"""Declares an attempt's scope, which `attempt_scope` enters and `handovers` passes on."""

import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol


class WriteGuard(Protocol):
    """Refuses what would escape the transaction of atomic work, by raising Fail."""

    connection: Any  # Django's, with that transaction

    def check_statement(self, connection: Any, sql: str) -> None: ...

    def check_direct_call(self, name: str) -> None: ...


class Tenancy(NamedTuple):
    """Reads and activates the tenants of a project that has them, for one attempt."""

    of_task: str | None
    active: Callable[[], str | None]  # the tenant that the project has activated in this thread
    activated: Callable[[str], AbstractContextManager[None]]
    has_ended: threading.Event


class Scope(NamedTuple):
    restore_token: str | None = None
    write_guard: WriteGuard | None = None
    # In atomic work, takes a child task's key and submission, and keeps them until the commit. It returns None if the
    # work has ended.
    defer_child: Callable[[str, Any], Any] | None = None
    mask: Callable[[str], str] | None = None  # removes the arguments of a sensitive task from a text
    workflow_caller: Any = None  # derives the keys of a workflow's calls
    follows: str = ""  # the name of the last step or wait that this branch of a workflow has begun
    starter_error: BaseException | None = None  # what was being handled when this branch of a workflow was started
    pool_calls: tuple[object, ...] = ()  # a token for each call in a thread pool that has led here, outermost first
    is_suspended: bool = False  # This branch has received the exception of a wait.
    has_seen_stop: bool = False  # This branch has found `ctx.cancelled` to be true.
    tenancy: Tenancy | None = None
    default_tenant: str | None = None  # for the calls that are made while the project has activated none
    is_in_shareable_thread: bool = False  # The attempt has started this thread, which may later serve other tasks.
    celery_id: str | None = None  # of a Celery task in a project with tenants

    @property
    def has_outlived_task(self) -> bool:
        return self.is_in_shareable_thread and self.tenancy is not None and self.tenancy.has_ended.is_set()

    def for_new_branch(self) -> Scope:
        handled = sys.exception()
        return self if handled is None or self.workflow_caller is None else self._replace(starter_error=handled)


EMPTY = Scope()
current_scope: ContextVar[Scope] = ContextVar("orbit_attempt_scope", default=EMPTY)
