"""Gives each `enqueue()` or `delay()` of a workflow its idempotency key, and stops a workflow whose calls have changed.

A key comes from the call's number in a *series* of like calls. Stored keys depend on these rules:

- In the workflow's own code, a series is all calls of one function, whatever their arguments.
- In a step or a branch, the arguments must be equal too. A step that runs again may find other work left to do, and the
  order of branches depends on timing.
- Calls that handle an exception or a cancel are counted apart, because only some attempts make them.
- After a timeout or a lost lease, the arguments must be equal too, because Orbit may record nothing more.

Between steps, a call is also recorded (`call_records.py`). If the workflow cancels a call's task and then repeats the
call, it gets the next *generation* of its key, and so a new task.
"""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import NamedTuple

from orbit_sdk.client.driven import adrive, drive
from orbit_sdk.contract.idempotency_keys import workflow_key
from orbit_sdk.contract.record_names import digest
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.models.workflow_calls import Call
from orbit_sdk.worker.outcomes import STEP_CHANGED, Cancelled, Fail
from orbit_sdk.worker.workflows.branches import current_task
from orbit_sdk.worker.workflows.call_records import HIDDEN, CallRecord, Cancels, comparable, shown_arguments
from orbit_sdk.worker.workflows.caller import Caller
from orbit_sdk.worker.workflows.cancellation import CancelCheck, Cancellation
from orbit_sdk.worker.workflows.steps import Steps
from orbit_sdk.worker.workflows.suspension import lineage_of
from orbit_sdk.worker.workflows.work import CoroutineSteps, Work, aperform, perform

_CHILD = "child "  # begins the ID of a child's record, which ends with the suffix of its key
_CLEANUP = "cleanup"  # the place of all calls in a cancelled branch
_ADVICE = (
    "Compute varying arguments, and the data that decides which calls are made, in a step. To continue, restore the "
    "earlier call and replay the task. Or replay it with --skip-changed-calls, to take this call for the earlier one"
)


class _Position(NamedTuple):
    """The circumstances of a call."""

    task: asyncio.Task[object] | None
    is_in_branch: bool
    check: CancelCheck
    handled: BaseException | None  # the exception that it is handling
    follows: str  # the name of the last step or wait that its branch has begun
    starter_error: BaseException | None  # the exception that was being handled when its branch was started

    @property
    def error(self) -> BaseException | None:
        return self.starter_error if self.handled is None else self.handled

    @property
    def is_cleanup(self) -> bool:
        """Whether asyncio has cancelled its branch. Timing decides where, so another attempt may make other calls."""
        return self.is_in_branch and not self.check.is_undo and isinstance(self.error, asyncio.CancelledError)

    @property
    def circumstances(self) -> tuple[bool, str | None]:
        return self.check.is_undo, None if self.handled is None else type(self.handled).__name__


class _MayBeChanged(BaseException):
    """Takes a call back to its coroutine, which can wait for the other branches without blocking their thread."""

    def __init__(self, call: Call, record: CallRecord) -> None:
        self.call = call
        self.record = record


class Keys:
    """Derives the keys of a workflow's calls. Its replays get the same ones, unless they start over."""

    def __init__(self, ctx: Caller) -> None:
        self._task = ctx.task
        self._task_id = ctx.task.first_task_id or ctx.task.task_id
        # The origin is an ID of the task that only workers learn. With it as a salt, nobody can use a key or a record
        # to test guesses of secret arguments.
        self._salt, _, _seconds = (ctx.task.origin or "").partition(":")
        self._prefix = workflow_key(self._task_id, "").rpartition(":")[0]

    def next_id(self, series: tuple[object, ...], counts: Counter[str]) -> str:
        first_key = workflow_key(self._task_id, ascii(series))  # The series itself can be long.
        counts[first_key] += 1
        return self.id_of(f"{first_key} {counts[first_key]}")

    def id_of(self, text: str) -> str:
        return workflow_key(self._task_id, f"{self._salt} {text}").rpartition(":")[2]

    def next_generation(self, call_id: str) -> str:
        return self.id_of(f"again {call_id}")

    def key(self, call_id: str) -> str:
        return f"{self._prefix}:{call_id}"

    def other_tenant(self, call: Call) -> str | None:
        """Return the call's tenant, unless it is the workflow's own."""
        return None if call.tenancy is None or call.tenancy.can_see(self._task.tags) else call.tenancy.tenant


class Enqueues:
    """The calls of one attempt."""

    def __init__(self, ctx: Caller, steps: Steps, cancellation: Cancellation, coroutines: CoroutineSteps) -> None:
        self.keys = Keys(ctx)
        self.steps = steps
        self.coroutines = coroutines
        self.is_first_attempt = ctx.attempt == 1 and ctx.task.first_task_id is None
        self._is_sensitive = ctx.task.sensitive
        self._cancellation = cancellation
        self._records = steps.calls
        self._outer_exception = sys.exception()  # A test may run the workflow while it handles one.
        self._counts: Counter[str] = Counter()
        self._started: Counter[str] = Counter()  # the asyncio tasks, by the place that has started them
        self._unconfirmed: list[tuple[Call, CallRecord]] = []  # new calls of branches that could not wait
        self.lock = steps.calls.lock

    def position(self) -> _Position:
        scope = attempt_scope.current()
        errors = (sys.exception(), scope.starter_error)
        handled, starter_error = (None if error is self._outer_exception else error for error in errors)
        check = self._cancellation.check_for_caller()
        return _Position(current_task(), self.steps.place.is_in_branch(), check, handled, scope.follows, starter_error)

    def next_lineage(self, parent: str, step: str | None) -> str:
        origin = ascii((parent, attempt_scope.current().follows, step))
        with self.lock:
            self._started[origin] += 1
            return digest([origin, str(self._started[origin])])

    def identify(self, call: Call, position: _Position, *, can_wait: bool) -> tuple[str, list[CallRecord]]:
        """Return the key of a call between steps, and the records that must be written before it is sent.

        Raises _MayBeChanged, if `can_wait`, for a new call of a branch that may stand for an unreached one.
        """
        with self.lock:
            if call.key is not None:
                record = CallRecord(self.keys.id_of(f"key {call.key}"))
            elif position.is_in_branch or position.handled is not None:
                record = self._by_arguments(call, position, can_wait=can_wait)
            else:
                record = self._by_number(call, position)
            self._records.reach(record)
            may_be_canceled = not self.is_first_attempt and self._records.cancels.may_cover(call)
        records = [record]
        while call.key is None:
            again = CallRecord(self.keys.next_generation(records[-1].id))
            is_canceled = partial(_is_canceled, call, self.keys.key(records[-1].id))
            if self._records.get(again.id) is None and not (may_be_canceled and is_canceled()):
                break
            records.append(again)
            self._records.reach(again)
        new_records = [record for record in records if self._records.get(record.id) is None]
        if new_records:
            position.check.before_new_work()
        with self.lock:
            for record in new_records:
                self._records.add(record)
        return call.key or self.keys.key(records[-1].id), new_records

    def publish(self, call: Call, suffix: str, pause: Callable[[float], object], *, may_record: bool) -> Work:
        """Return the suffix of the key that an earlier attempt has given this child, or None for a new child.

        A new one is recorded with `suffix`, unless it is about to be refused.
        """
        position = self.position()
        can_wait = pause is asyncio.sleep or not self.steps.place.in_coroutine
        while True:
            try:
                with self.lock:
                    record = self._by_arguments(call, position, can_wait=can_wait, child_id=_CHILD + suffix)
                break
            except _MayBeChanged as doubt:
                find_change = partial(self.change_of, call, doubt.record)
            yield from self.steps.wait_for_calls(find_change, position.check, pause)
        earlier = self._records.get(record.id)
        if earlier is None and may_record:
            self._records.add(record)
            yield from self._records.write([record])
        return record.id.removeprefix(_CHILD) if earlier == record else None

    def _describe(self, call: Call, position: _Position, *, is_child: bool = False) -> tuple[str, CallRecord]:
        """Return the name under which the call is counted, and its record without an ID."""
        # A `finally` block makes the same calls, whether or not its branch was cancelled.
        circumstances = (False, None) if position.is_cleanup else position.circumstances
        series_by_name = {
            name: digest([ascii((name, *circumstances, position.is_in_branch, is_child))])
            for name in (call.task, *call.aliases)
        }
        # After a deploy has renamed the task, its series continues under the former name.
        name = next((name for name, series in series_by_name.items() if self._records.has_series(series)), call.task)
        arguments = self.keys.id_of(comparable([call.args, call.kwargs, self.keys.other_tenant(call)]))[:16]
        shown = HIDDEN if call.is_sensitive or self._is_sensitive else shown_arguments(call)
        place = self._place_of(position)
        return name, CallRecord("", series_by_name[name], arguments, place, shown, lineage_of(position.task))

    def _place_of(self, position: _Position) -> str:
        if position.is_cleanup:
            return _CLEANUP
        # Only some attempts start a handler's branch, so its calls must not stand for those of the usual path.
        starter = [] if position.starter_error is None else [type(position.starter_error).__name__]
        return digest(self.steps.exception_records(position.error) or [position.follows, *starter])

    def _by_number(self, call: Call, position: _Position) -> CallRecord:
        name, record = self._describe(call, position)
        record = record._replace(id=self.keys.next_id((name, None, *position.circumstances, None), self._counts))
        earlier = self._records.get(record.id)
        if earlier is not None and earlier.arguments != record.arguments:
            raise self.steps.ending.stop(_changed(call, earlier, record))
        return record

    def _by_arguments(
        self, call: Call, position: _Position, *, can_wait: bool, child_id: str | None = None
    ) -> CallRecord:
        """Find the call among the unreached ones, because its number depends on timing, or on which steps fail."""
        name, record = self._describe(call, position, is_child=child_id is not None)
        earlier = self._records.unreached_equal(record) or self._same_child(child_id, record)
        if earlier is not None:
            self._records.reach(earlier)
            record = earlier
        else:
            self._require_new(call, record, position, can_wait=can_wait)
            series = (name, None, *position.circumstances, call.key_content if position.is_in_branch else None)
            call_ids = (self.keys.next_id(series, self._counts) for _ in count())
            free_ids = (call_id for call_id in call_ids if self._records.get(call_id) is None)
            record = record._replace(id=child_id or next(free_ids))
        if position.error is not None and not self.steps.exception_records(position.error):
            self._records.add_handler(record.id, position.error)
        return record

    def _same_child(self, child_id: str | None, record: CallRecord) -> CallRecord | None:
        """Find a child that was recorded in other circumstances, as by a `finally` block after a failure."""
        earlier = None if child_id is None else self._records.get(child_id)
        return earlier if earlier is not None and earlier.arguments == record.arguments else None

    def _require_new(self, call: Call, record: CallRecord, position: _Position, *, can_wait: bool) -> None:
        earlier = self._records.unreached_in_place_of(record)
        # Equal calls are interchangeable, so another branch may have taken the record of this one.
        if earlier is None or position.is_cleanup or (position.is_in_branch and self._records.has_had_equal(record)):
            return
        if position.is_in_branch and can_wait:
            raise _MayBeChanged(call, record)
        # A blocking call cannot wait for the other branches, which share its event loop.
        own = self._records.unreached_of_branch(record)
        if own is not None or not position.is_in_branch or not self._may_be_reached_by_others(position):
            raise self.steps.ending.stop(_changed(call, own or earlier, record))
        self._unconfirmed.append((call, record))

    def _may_be_reached_by_others(self, position: _Position) -> bool:
        """Whether another branch may yet make the unreached call. It must follow the same step or wait."""
        if position.task is None:  # Nothing shows what other threads are about to do.
            return True
        others = asyncio.all_tasks(position.task.get_loop()) - {position.task, self.steps.place.handler_task}
        scopes = (attempt_scope.of(task.get_context()) for task in others)
        own = (scope for scope in scopes if getattr(scope.workflow_caller, "enqueues", None) is self)
        return any(scope.follows == position.follows for scope in own)

    def change_of(self, call: Call, record: CallRecord) -> Fail | None:
        """Return the error for a branch's new call, as long as it may be a changed form of an unreached one."""
        with self.lock:
            earlier = self._records.unreached_in_place_of(record)
        return None if earlier is None else _changed(call, earlier, record)

    def require_unchanged(self) -> None:
        """Raise STEP_CHANGED, at the workflow's end, if a branch that could not wait has made a changed call."""
        for call, record in self._unconfirmed:
            if (error := self.change_of(call, record)) is not None:
                raise error

    def before_call(self, position: _Position) -> None:
        self.steps.ending.raise_if_ending()
        self.steps.ending.raise_if_suspended(position.handled, position.check)
        self._commit(partial(self.steps.record_caught, position.task), position)

    def record(self, records: Sequence[CallRecord], position: _Position) -> None:
        if records:
            self._commit(partial(self._records.write, records), position)
            position.check.before_new_work()  # Orbit's answer may have told of a cancel.

    def _commit(self, write: Callable[[], list[Future[None]]], position: _Position) -> None:
        """Write records before a call. Some calls are made without them, because there may be no later attempt.

        Those are the calls of an exception's handler, which may undo work, and of a branch that outlives its attempt.
        They keep their keys, so a later attempt repeats none.
        """
        ending = self.steps.ending
        try:
            for commit in () if ending.has_ended else write():
                commit.result()
        except Cancelled:
            if position.check.refuses or (position.handled is None and not ending.has_ended):
                raise

    def handles_stop(self, position: _Position) -> bool:
        """Whether the call handles a timeout or a lost lease, which no later attempt will repeat."""
        if self._cancellation.is_requested:
            return False
        is_interrupted = isinstance(position.handled, asyncio.CancelledError) and self._cancellation.reason is not None
        return is_interrupted or isinstance(position.handled, Cancelled) or attempt_scope.current().has_seen_stop

    def key_after_stop(self, call: Call) -> str:
        series = ("after a stop", call.task, comparable([call.args, call.kwargs, self.keys.other_tenant(call)]))
        with self.lock:
            return call.key or self.keys.key(self.keys.next_id(series, self._counts))

    def cancel[T](self, send: Callable[[], T], target: str, position: _Position, *, is_tag: bool) -> T | None:
        """Cancel between steps. A tag is canceled only once, or each attempt would cancel the calls made since."""
        # Only some attempts run a handler, so its cancel must not stand for that of another place or failure.
        place = None if position.handled is None else self._place_of(position)
        with self.lock:
            cancel_id = self.keys.next_id(("cancel", target, is_tag, *position.circumstances, place), self._counts)
            self._records.reach(CallRecord(cancel_id))
        if self._records.is_from_earlier_attempt(cancel_id):
            return None if is_tag else send()
        canceled = send()
        with self.lock:
            self._records.add_cancel(cancel_id, target, is_tag=is_tag)
        return canceled


@dataclass(frozen=True)
class _Caller:
    """Implements `workflow_calls.Caller`, apart from the keys."""

    enqueues: Enqueues
    of_coroutine: _Position | None = field(default=None, kw_only=True)  # for which this thread makes a call

    def _position(self) -> _Position:
        return self.of_coroutine or self.enqueues.position()

    def in_step(self, name: str, *, is_first_try: bool) -> workflow_calls.Caller:
        return InStep(self.enqueues, name, is_first_try and self.enqueues.is_first_attempt)

    def next_lineage(self, parent: str) -> str:
        return self.enqueues.next_lineage(parent, workflow_calls.step_name())

    def check(self) -> None:
        position = self._position()
        self.enqueues.steps.ending.raise_if_suspended(position.handled, position.check)

    async def _await_as[T](self, caller: workflow_calls.Caller, call: Callable[[], Awaitable[T]]) -> T:
        # The attempt must not end before the call, although another branch has begun to wait.
        with self.enqueues.coroutines.running(), workflow_calls.made_by(caller):
            return await call()


@dataclass(frozen=True)
class BetweenSteps(_Caller):
    batch: list[CallRecord] | None = None  # the unwritten records of calls that are sent together
    step = None

    def key_for(self, call: Call) -> str:
        position = self._position()
        self.enqueues.before_call(position)
        if self.enqueues.handles_stop(position):
            return self.enqueues.key_after_stop(call)
        key, records = self._identify(call, position)
        if self.batch is None:
            self.enqueues.record(records, position)
        else:
            self.batch.extend(records)
        return key

    def _identify(self, call: Call, position: _Position) -> tuple[str, list[CallRecord]]:
        steps = self.enqueues.steps
        # Another thread of an async task may be the one in which the other branches make their calls.
        can_wait = self.batch is None and (self.of_coroutine is not None or not steps.place.in_coroutine)
        while True:
            try:
                return self.enqueues.identify(call, position, can_wait=can_wait)
            except _MayBeChanged as doubt:
                if self.of_coroutine is not None:
                    raise
                find_change = partial(self.enqueues.change_of, doubt.call, doubt.record)
            drive(steps.wait_for_calls(find_change, position.check, time.sleep), perform)

    @contextmanager
    def together(self) -> Iterator[None]:
        if self.batch is not None:
            yield
            return
        position = self._position()
        batch: list[CallRecord] = []
        with workflow_calls.made_by(replace(self, batch=batch)):
            yield
        self.enqueues.record(batch, position)

    async def from_coroutine[T](self, call: Callable[[], Awaitable[T]]) -> T:
        position = self.enqueues.position()
        while True:
            try:
                return await self._await_as(replace(self, of_coroutine=position), call)
            except _MayBeChanged as doubt:
                find_change = partial(self.enqueues.change_of, doubt.call, doubt.record)
            with self.enqueues.coroutines.running():
                await adrive(self.enqueues.steps.wait_for_calls(find_change, position.check, asyncio.sleep), aperform)

    def check(self) -> None:
        self.enqueues.steps.ending.raise_if_ending()
        super().check()

    def cancel[T](self, send: Callable[[], T], *, target: str, is_tag: bool) -> T | None:
        self.check()
        return self.enqueues.cancel(send, target, self._position(), is_tag=is_tag)


@dataclass(frozen=True)
class InStep(_Caller):
    """One try of a step. Its calls need no records: other arguments make a new call, and a cancel lets it finish."""

    step: str
    is_first_try: bool
    counts: Counter[str] = field(default_factory=Counter)
    former_counts: Counter[str] = field(default_factory=Counter)
    cancels: Cancels = field(default_factory=Cancels)

    def key_for(self, call: Call) -> str | None:
        self.check()
        # Orbit merges such calls itself. With the key of an earlier try, it would miss what has changed since.
        if call.key is not None or call.is_merged:
            return call.key
        keys = self.enqueues.keys
        call_id = self._next_id(call)
        if not self.is_first_try and self.cancels.may_cover(call):
            while _is_canceled(call, keys.key(call_id)):
                call_id = keys.next_generation(call_id)
        return keys.key(call_id)

    def _next_id(self, call: Call) -> str:
        keys = self.enqueues.keys
        series: tuple[object, ...] = (call.task, self.step, *self._position().circumstances, call.key_content)
        tenant = keys.other_tenant(call)
        with self.enqueues.lock:
            call_id = keys.next_id(series if tenant is None else (*series, tenant), self.counts)
            if tenant is None or call.tenancy is None or self.is_first_try:
                return call_id
            former_id = keys.next_id(series, self.former_counts)
        # Release 2.0.0 left the tenant out of the key, and may have made the step's earlier tries.
        earlier = call.find(keys.key(former_id))
        return former_id if earlier is not None and call.tenancy.can_see(earlier.tags) else call_id

    def together(self) -> AbstractContextManager[None]:
        return nullcontext()

    async def from_coroutine[T](self, call: Callable[[], Awaitable[T]]) -> T:
        return await self._await_as(replace(self, of_coroutine=self.enqueues.position()), call)

    def cancel[T](self, send: Callable[[], T], *, target: str, is_tag: bool) -> T:
        self.check()
        self.cancels.add(target, is_tag=is_tag)
        return send()


def _is_canceled(call: Call, key: str) -> bool:
    earlier = call.find(key)
    return earlier is not None and earlier.is_canceled


def _changed(call: Call, earlier: CallRecord, current: CallRecord) -> Fail:
    task = call.task.removeprefix("ID of ")  # A part of a Celery canvas first asks for its ID.
    is_hidden = HIDDEN in (earlier.shown, current.shown)
    before, now = (HIDDEN, HIDDEN) if is_hidden else (earlier.shown, current.shown)
    if before == now:
        problem = f"an earlier attempt called {task}({before}) here, with other arguments or for another tenant"
    else:
        problem = f"an earlier attempt called {task}({before}) where this one calls {task}({now})"
    return Fail(STEP_CHANGED, f"{problem}. {_ADVICE}", details={"changed_call": task})
