"""Reads the endings that Orbit keeps until a worker confirms them, and enqueues their follow-up tasks.

Several workers can get the same ending, so whatever follows it must be safe to repeat. A follow-up task inherits its
cause's restore token, because it too may have run before the restore.
"""

import logging
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import NamedTuple

from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contract.limits import ENDINGS_MAX, HANDLERS_MAX, EndingKind
from orbit_sdk.encoding.names import Id, Revision, reference_of
from orbit_sdk.encoding.typed_json import Model
from orbit_sdk.encoding.wire import Answer, post, without_none
from orbit_sdk.errors import (
    ApplicationFull,
    ConfigError,
    IdempotencyConflict,
    InvalidRequest,
    NotFound,
    OrbitError,
    OutcomeUnknown,
    PayloadTooLarge,
    PermissionDenied,
    QueueFull,
    RateLimited,
    Unauthenticated,
    Unavailable,
)
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import EventType, TaskState
from orbit_sdk.tasks.follow_ups import ON_FAILURE, ON_SETTLED, Cause
from orbit_sdk.worker.reporting.masking.scopes import masking
lazy from orbit_sdk.client.blocking import OrbitClient

_log = logging.getLogger("orbit_sdk.settled")
# The pause between polls. The lease by which one instance does the polling must last longer.
CHECK_SECONDS = 3.0
LONGEST_DELAY_SECONDS = 300.0
# An outage makes a worker read the tasks of unconfirmed endings again. If it confirmed only whole pages, frequent
# outages could keep it from ever getting through one.
READS_PER_CONFIRMATION = 8
# These errors are temporary or affect every ending, so `Postponed` raises them instead of postponing one task.
_GENERAL_ERRORS = (OutcomeUnknown, Unavailable, Unauthenticated, RateLimited)
_KINDS = {ON_FAILURE: EndingKind.FAILURE, ON_SETTLED: EndingKind.SETTLEMENT}


@dataclass(frozen=True)
class Ending(Model):
    """The task's state and revision when it ended. A failure has no `event_type`."""

    ending_id: Id
    task_id: Id
    handler: str
    state: TaskState
    revision: Revision
    event_type: EventType | None = None


def watch(client: OrbitClient, kind: EndingKind, **filters: list[str] | str | None) -> list[Ending]:
    """Return a page of unconfirmed endings. Asking for failures also makes Orbit record them from now on."""
    document = without_none({"kind": kind.value, **filters})
    return client.call(post("/v1/endings:watch", document, _read_endings))


def confirm(client: OrbitClient, endings: Collection[Ending]) -> None:
    if endings:
        client.call(post("/v1/endings:confirm", {"ending_ids": [one.ending_id for one in endings]}, lambda _: None))


def _read_endings(answer: Answer) -> list[Ending]:
    endings: list[Ending] = answer.member("items", list[Ending])
    return endings


class Watcher:
    """Enqueues the follow-up tasks that `option` names, by calling `follow` for each ending of the `handlers`.

    `follow` returns False to leave an ending unconfirmed, for a worker that runs another version of the code. It raises
    only errors that a retry may fix.
    """

    def __init__(
        self,
        client: OrbitClient,
        option: str,
        handlers: Callable[[], Collection[str]],
        follow: Callable[[Cause], bool],
        check_health: Callable[[], object] = lambda: None,
    ) -> None:
        self._client = client
        self._option = option
        self._handlers = handlers
        self._follow = follow
        self._postponed = Postponed(check_health)
        self._left: set[Ending] = set()  # the endings for which `follow` returned False
        # The handlers whose follow-up task has found no room in this round. Their endings wait in Orbit, in order.
        self._without_room: set[str] = set()
        self._reported_without_room: set[str] = set()

    def run_once(self) -> int:
        """Follow up and confirm a page of endings. Return its length, or 0 if none was new or found room."""
        self._without_room.clear()
        # A retry does not confirm its ending. Once it succeeds, the ending counts as new again, so the code below
        # repeats the follow-up, which has no further effect, and confirms it.
        self._postponed.retry_due()
        count = 0
        while True:
            skipped_count = len(self._without_room)
            count += self._follow_page()
            # Endings without room may have filled the page, so the next one is read without them.
            if len(self._without_room) == skipped_count:
                return count

    def _follow_page(self) -> int:
        page = self._unconfirmed()
        # A full page of postponed or left endings would hide the newer ones behind it.
        while len(page) == ENDINGS_MAX and not any(map(self._is_new, page)):
            page = self._unconfirmed(after=page[-1].ending_id)
        new = [ending for ending in page if self._is_new(ending)]
        has_progressed = False
        for group in batched(new, READS_PER_CONFIRMATION, strict=False):
            followed = [ending for ending in group if self._attempt(ending)]
            confirm(self._client, followed)
            has_progressed |= bool(followed)
        has_progressed |= any(ending.handler not in self._without_room for ending in new)
        return len(page) if has_progressed else 0

    def _attempt(self, ending: Ending) -> bool:
        """Return whether the ending can be confirmed."""
        if ending.handler in self._without_room:
            return False
        has_tried = self._postponed.attempt(self._name(ending), partial(self._try_if_room, ending))
        return has_tried and ending.handler not in self._without_room and ending not in self._left

    def _try_if_room(self, ending: Ending) -> None:
        try:
            self._try(ending)
        except (QueueFull, ApplicationFull) as error:
            self._without_room.add(ending.handler)
            if ending.handler not in self._reported_without_room:
                self._reported_without_room.add(ending.handler)
                _log.warning("The %s tasks of %s wait for room: %s", self._option, ending.handler, error)
        else:
            self._reported_without_room.discard(ending.handler)

    def start(self) -> None:
        """Ask once, because Orbit records failures only from the first request on."""
        try:
            self._unconfirmed()
        except PermissionDenied as error:
            needs = "needs a credential with tasks:read and workers:consume"
            raise ConfigError(f"{self._option} {needs}: {error}") from None

    def _unconfirmed(self, after: str | None = None) -> list[Ending]:
        names = sorted(set(self._handlers()) - self._without_room)
        endings = []
        for first in range(0, len(names), HANDLERS_MAX):
            endings += watch(
                self._client, _KINDS[self._option], handlers=names[first : first + HANDLERS_MAX], after=after
            )
        return sorted(endings, key=lambda ending: ending.ending_id)[:ENDINGS_MAX]

    def _is_new(self, ending: Ending) -> bool:
        return ending not in self._left and self._name(ending) not in self._postponed

    def _name(self, ending: Ending) -> str:
        """Describe the ending's follow-up task, for the log and as its key in `Postponed`."""
        return f"{self._option} task of task {ending.task_id}"

    def _try(self, ending: Ending) -> None:
        """Read the ending's task and follow it up, unless the task was deleted or its arguments were erased."""
        try:
            task = task_with_payload(self._client, ending.task_id)
        except NotFound:
            _log.error("The %s is skipped: retention has deleted that task.", self._name(ending))
            return
        cause = _cause_of(self._option, ending, task)
        if task.erased_at is not None:
            self._report_erased(cause)
        elif not self._follow(cause):
            self._left.add(ending)

    def _report_erased(self, cause: Cause) -> None:
        """Log an error, unless the follow-up task was enqueued before the erasure."""
        try:
            self._client.get_task(reference_of(cause.key))
        except NotFound, PermissionDenied:
            message = "The %s task of task %s is skipped: its sensitive arguments were erased."
            _log.error(message, cause.option, cause.id)


def _cause_of(option: str, ending: Ending, task: Task) -> Cause:
    return Cause(
        option=option,
        key=f"failed:{task.task_id}" if option == ON_FAILURE else f"settled:{task.task_id}:{ending.revision}",
        id=task.task_id,
        handler=task.handler,
        handler_version=task.handler_version,
        payload=task.payload,
        sensitive=bool(task.sensitive),
        tags=task.tags,
        state=str(task.state),
        error=None if task.error is None else {"code": task.error.code, "message": task.error.message},
        restore_token=restore_token_of(task),
        result=task.result,
    )


@contextmanager
def enqueueing(
    cause: Cause, name: str, *, is_sensitive: bool, may_pass: tuple[type[Exception], ...] = ()
) -> Iterator[None]:
    """Wrap the enqueueing of a follow-up task: mask sensitive values, and pass on the cause's restore token.

    A permanent error is logged, and the task is skipped. A temporary one is raised, so that the caller tries again.
    `may_pass` lists further exceptions that are temporary.
    """
    with masking([cause.payload, cause.result], when=cause.sensitive or is_sensitive), inheriting(cause.restore_token):
        try:
            yield
        except IdempotencyConflict:
            _log.info("Another version of the code has enqueued the %s task of task %s.", cause.option, cause.id)
        except Exception as error:  # The arguments may be too large, and a key function can raise anything.
            is_permanent = isinstance(error, InvalidRequest | ConfigError | PayloadTooLarge)
            if isinstance(error, (OrbitError, *may_pass)) and not is_permanent:
                raise
            message = "The %s task %s cannot be enqueued and is skipped: %s (key %s)"
            _log.exception(message, cause.option, name, error, cause.key)


class _Item(NamedTuple):
    enqueue: Callable[[], None]
    delay: float
    due_at: float
    error_class: type[Exception]


class Postponed:
    """Retries follow-up tasks at growing intervals, so that one's error does not block the others.

    `check_health` raises if an error is due to an outage that affects them all.
    """

    def __init__(self, check_health: Callable[[], object] = lambda: None) -> None:
        self._check_health = check_health
        self._items: dict[str, _Item] = {}

    def __bool__(self) -> bool:
        return bool(self._items)

    def __contains__(self, name: str) -> bool:
        return name in self._items

    def attempt(self, name: str, enqueue: Callable[[], None]) -> bool:
        """Call `enqueue`, which must be safe to repeat, and return whether it succeeded.

        If it fails, it is kept under `name` for `retry_due`.
        """
        earlier = self._items.get(name)
        try:
            enqueue()
        except _GENERAL_ERRORS:
            raise
        except Exception as error:
            self._check_health()
            delay = 0.0 if earlier is None else min(2 * earlier.delay + 1, LONGEST_DELAY_SECONDS)
            self._items[name] = _Item(enqueue, delay, time.monotonic() + delay, type(error))
            if earlier is None or earlier.error_class is not type(error):
                _log.exception("The %s cannot be enqueued, and will be retried.", name)
            return False
        if self._items.pop(name, None) is not None:
            _log.warning("The %s is no longer postponed.", name)
        return True

    def retry_due(self) -> None:
        for name, item in list(self._items.items()):
            if item.due_at <= time.monotonic():
                self.attempt(name, item.enqueue)


def restore_token_of(task: Task) -> str | None:
    token: str | None = task.raw.get("restore_token")
    return token


def inheriting(restore_token: str | None) -> AbstractContextManager[None]:
    """Give the restore token to the tasks that the block enqueues."""
    if restore_token is None:
        return nullcontext()
    return attempt_scope.entered(attempt_scope.current()._replace(restore_token=restore_token))
