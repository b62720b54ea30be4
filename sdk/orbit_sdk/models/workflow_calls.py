"""Connects `enqueue()`, `delay()` and `cancel()` to the workflow that calls them, if there is one.

A workflow runs from its first line in every attempt, so it repeats such calls. Each gets the same idempotency key every
time, and so returns its first result. The rules are in `worker/workflows/enqueues.py`, which a web process never loads.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple, Protocol

from orbit_sdk.models import attempt_scope


class Tenancy(Protocol):
    @property
    def tenant(self) -> str | None: ...

    def can_see(self, tags: Iterable[str]) -> bool: ...


class SentCall(NamedTuple):
    """What the outbox or Orbit knows of an earlier call."""

    tags: Collection[str]
    is_canceled: bool  # A cancel has ended its task, or is about to.


class Call(NamedTuple):
    """A call of a task, as its workflow sees it."""

    task: str
    args: Sequence[object]
    kwargs: Mapping[str, object]
    # The arguments as they enter a key, by their repr. Stored keys depend on this form, so it cannot change.
    key_content: object
    tenancy: Tenancy | None  # None for a child, which has its parent's tenant
    is_sensitive: bool
    aliases: Sequence[str] = ()
    key: str | None = None  # the idempotency key that the caller has chosen
    tags: Collection[str] | None = None  # None if they are not known yet
    is_merged: bool = False  # It is debounced or unique.
    find: Callable[[str], SentCall | None] = lambda key: None  # looks up the earlier call that has a key


class Caller(Protocol):
    """The code of a workflow that is running: its own function, or that of one of its steps."""

    @property
    def step(self) -> str | None: ...

    def key_for(self, call: Call) -> str | None:
        """Return the call's idempotency key, or None if it should get a random one."""

    def together(self) -> AbstractContextManager[None]:
        """Return the context for calls that are sent together. The block must end before they take effect."""

    def in_step(self, name: str, *, is_first_try: bool) -> Caller: ...

    async def from_coroutine[T](self, call: Callable[[], Awaitable[T]]) -> T: ...

    def next_lineage(self, parent: str) -> str:
        """Name an asyncio task that this code starts, in the branch `parent`."""

    def check(self) -> None:
        """Raise the exception that suspends the task, if this code must not go on before a wait is over."""

    def cancel[T](self, send: Callable[[], T], *, target: str, is_tag: bool) -> T | None: ...


def current() -> Caller | None:
    caller: Caller | None = attempt_scope.current().workflow_caller
    return caller


def step_name() -> str | None:
    caller = current()
    return None if caller is None else caller.step


def made_by(caller: Caller | None) -> AbstractContextManager[None]:
    return attempt_scope.entered(attempt_scope.current()._replace(workflow_caller=caller))


def unkeyed() -> AbstractContextManager[None]:
    """Return the context for code that is no part of the running workflow, such as middleware."""
    return nullcontext() if current() is None else made_by(None)


def in_step(name: str, *, is_first_try: bool) -> AbstractContextManager[None]:
    caller = current()
    return nullcontext() if caller is None else made_by(caller.in_step(name, is_first_try=is_first_try))


def together() -> AbstractContextManager[None]:
    caller = current()
    return nullcontext() if caller is None else caller.together()


async def from_coroutine[T](call: Callable[[], Awaitable[T]]) -> T:
    """Await `call`, which enqueues in another thread, and attribute that to the running coroutine."""
    caller = current()
    return await (call() if caller is None else caller.from_coroutine(call))


def check() -> None:
    """Keep a `finally` block from sending a signal or changing a schedule while its workflow has only paused."""
    caller = current()
    if caller is not None:
        caller.check()


def cancel[T](send: Callable[[], T], *, target: str, is_tag: bool = False) -> T | None:
    """Call `send`, which cancels the task with the ID `target`, or all tasks with that tag."""
    caller = current()
    return send() if caller is None else caller.cancel(send, target=target, is_tag=is_tag)
