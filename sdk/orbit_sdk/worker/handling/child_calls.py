"""Submits the child tasks of a handler, for `Context`.

An operation is `Work`: a generator that yields each `Call` that blocks, so that threads and coroutines can share it.

Every attempt repeats its calls, so a child needs the same idempotency key each time. The handler's own calls are
numbered, in a separate series (*scope*) for each step.

The order of *branches* (threads and asyncio tasks that the handler starts) depends on timing, and only some attempts of
a workflow handle an exception. So such a child's key is derived from its content. A changed child would then look new
and run twice, so it is recorded like a call of `enqueue()`.

After a cancel, a `CancelCheck` refuses new children, except those that *undo* earlier work.

A child is refused inside a *separate* transaction, which is any but that of atomic work. Submitted at once, the child
would survive a rollback. Submitted after the commit, it would be lost in a crash.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Protocol

from orbit_sdk.contract.gathers import gather_key, key_prefix
from orbit_sdk.errors import ConfigError, IdempotencyConflict, OrbitError
from orbit_sdk.models import attempt_scope, workflow_calls
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, SubmitTask, Task
from orbit_sdk.worker.databases.django_connections import has_own_transaction
from orbit_sdk.worker.outcomes import STEP_CHANGED, ChildFailed, Fail
from orbit_sdk.worker.workflows.cancellation import CancelCheck
from orbit_sdk.worker.workflows.child_matching import Children, arguments_in
from orbit_sdk.worker.workflows.children import ChildKeys, Parent, with_restored_result
from orbit_sdk.worker.workflows.enqueues import Enqueues
from orbit_sdk.worker.workflows.gathering import Gather
from orbit_sdk.worker.workflows.publishing import ChildPublisher, repeated
from orbit_sdk.worker.workflows.steps import Steps
from orbit_sdk.worker.workflows.work import Call, Work

_IN_TRANSACTION = (
    "publish() cannot be used inside transaction.atomic(), whose rollback would not undo the child: "
    "use enqueue(), or give the task or step atomic=True instead of opening a transaction"
)


class CancellableParent(Parent, Protocol):
    _steps: Steps | None
    _publisher: ChildPublisher | None
    _child_keys: ChildKeys
    # The conflicts over keys that the SDK derived. If the handler does not catch one, the task fails with STEP_CHANGED.
    _conflicts: list[IdempotencyConflict]

    @property
    def _enqueues(self) -> Enqueues: ...

    def raise_if_cancelled(self) -> None: ...


def has_separate_transaction() -> bool:
    guard = attempt_scope.current().write_guard
    return has_own_transaction(besides=None if guard is None else guard.connection)


def publish_child(
    parent: CancellableParent,
    build: Callable[[], SubmitTask],
    given_key: str | None,
    check: CancelCheck,
    pause: Callable[[float], object],
    *,
    is_in_transaction: bool,
) -> Work:
    """Submit one child, under `given_key` or a derived key. `pause` sleeps in the caller's thread or event loop."""
    keys, steps = parent._child_keys, parent._steps
    scope = check.scope(None if steps is None else steps.place.owning_step)
    if given_key is None and (keys.is_in_branch() or _is_in_exception_handler(parent, check)):
        work = _Publication(parent, build(), check, is_in_transaction, pause).run_by_content(scope)
    else:
        key = keys.next_numbered(scope) if given_key is None else keys.of_caller(given_key)
        work = _Publication(parent, build(), check, is_in_transaction, pause).run(key, is_derived=given_key is None)
    try:
        return (yield from work)
    except IdempotencyConflict as conflict:
        if given_key is not None or steps is None or workflow_calls.current() is None:
            raise
        # A workflow that catches this would succeed without the child.
        raise steps.ending.stop(child_changed()) from conflict


def child_changed() -> Fail:
    return Fail(STEP_CHANGED, "an earlier attempt published another child at this position: pass a key=")


def _is_in_exception_handler(parent: CancellableParent, check: CancelCheck) -> bool:
    is_workflow = parent._steps is not None and workflow_calls.current() is not None
    return is_workflow and not check.is_undo and parent._enqueues.position().handled is not None


@dataclass(frozen=True, slots=True)
class _Publication:
    parent: CancellableParent
    child: SubmitTask
    check: CancelCheck
    is_in_transaction: bool
    pause: Callable[[float], object]

    def run(self, key: str, *, is_derived: bool) -> Work:
        yield from self._move_on()
        # Orbit will erase a sensitive child's payload, so only a record can show that it is the same after a deploy.
        if is_derived and (self.child.sensitive or self.parent.task.sensitive) and self._can_be_recorded():
            earlier_key = yield from self._recorded_key(key)
            if earlier_key is not None:
                return (yield from self._repeat(earlier_key))
        return (yield from self._submit(key, is_derived=is_derived))

    def run_by_content(self, scope: str | None) -> Work:
        """Submit the child under a key that is derived from its content."""
        keys, steps = self.parent._child_keys, self.parent._steps
        key = keys.next_in_branch(scope, self.child)
        yield from self._move_on()
        if self.parent.attempt > 1 or self.parent.task.first_task_id is not None:
            # Release 2.0.0 left a pool's children out of their step's scope.
            former_scope = scope if steps is None else self.check.scope(steps.place.current)
            if former_scope != scope:
                search = (former_scope, key, self.child, self._find_in_any_run)
                key = yield Call(keys.existing_in_branch, search, blocks=True)
            # An earlier release may have given this child a numbered key.
            arguments = (former_scope, key, self.child, self._find_in_any_run, self._send)
            accepted = yield Call(keys.repeat_numbered, arguments, blocks=True)
            if accepted is not None:
                return accepted
        if steps is None or not self._can_be_recorded():
            return (yield from self._submit(key, is_derived=True))

        recorded = steps.branch_children
        is_unrecorded = not recorded.reach(key) and keys.is_in_branch()
        if is_unrecorded and recorded.unreached and not (yield from self._exists(key)):
            advice = "compute values that vary in a step, or pass a key="
            changed = Fail(STEP_CHANGED, f"an earlier attempt published other children in its branches: {advice}")
            yield from steps.wait_for_branches(lambda: bool(recorded.unreached), changed, self.check, self.pause)
        earlier_key = yield from self._recorded_key(key)
        if earlier_key is not None:
            return (yield from self._repeat(earlier_key))
        return (yield from self._submit(key, is_derived=True))

    def _can_be_recorded(self) -> bool:
        # Later attempts might never reach a child in a step, or one that undoes.
        steps = self.parent._steps
        return steps is not None and not steps.may_be_in_step and not self.check.is_undo

    def _recorded_key(self, key: str) -> Work:
        """Return the key that an earlier attempt has recorded for this child. Or record `key`, and return None."""
        child, keys = self.child, self.parent._child_keys
        arguments = arguments_in(child.payload)
        call = workflow_calls.Call(
            task=child.handler,
            args=[arguments],
            kwargs={},
            key_content=None,
            tenancy=None,
            is_sensitive=child.sensitive,
            aliases=self.parent._require_publisher().aliases.get(child.handler, ()),
        )
        may_record = not self.check.refuses and not self.is_in_transaction
        suffix = yield from self.parent._enqueues.publish(call, keys.suffix_of(key), self.pause, may_record=may_record)
        return None if suffix is None else keys.with_suffix(suffix)

    def _repeat(self, key: str) -> Work:
        """Submit a child that its record shows to be unchanged, so that a conflict is only about its options."""
        try:
            return (yield from self._submit(key, is_derived=True))
        except IdempotencyConflict as conflict:
            if conflict.detail("task_id") is None:
                raise
            return repeated(conflict, self.child.queue, datetime.now(UTC))

    def _find_in_any_run(self, key: str) -> Task | None:
        """Return the child that has this key, or that had it in the task whose work a replay continues."""
        first_task_id = self.parent.task.first_task_id
        found = self._find(key)
        if found is None and first_task_id is not None:
            return self._find(key_prefix(first_task_id) + self.parent._child_keys.suffix_of(key))
        return found

    def _move_on(self) -> Work:
        """Record the exceptions of steps that the task has caught, because the child may depend on them."""
        if self.parent._steps is not None:
            yield from self.parent._steps.move_on(self.check)

    def _submit(self, key: str, *, is_derived: bool) -> Work:
        """Send the child, or raise Cancelled if a cancel forbids it."""
        # A task may always repeat its earlier children. After a cancel, that leads to the code that undoes their work.
        is_refused_if_new = self.check.refuses or self.is_in_transaction
        is_repeat = is_refused_if_new and self.parent.attempt > 1 and (yield from self._exists(key))
        if not is_repeat:
            if self.is_in_transaction:
                raise ConfigError(_IN_TRANSACTION)
            if self.parent._steps is None:
                self.check.before_new_work()
            else:
                # This also checks the lease, but refuses nothing inside a once step, which would become UNKNOWN.
                self.parent._steps.admit(self.check)
        try:
            return (yield Call(self._send, (key,), blocks=True))
        except IdempotencyConflict as conflict:
            if is_derived:
                self.parent._conflicts.append(conflict)
            raise

    def _send(self, key: str) -> Accepted:
        child = replace(self.child, undo=self.check.is_undo)
        defer = attempt_scope.current().defer_child  # Atomic work submits its children after its commit.
        promised: Accepted | None = None if defer is None else defer(key, child)
        if promised is not None:
            return promised
        return call_publisher(self.parent, self.parent._require_publisher().publish, key, child)

    def _exists(self, key: str) -> Work:
        return (yield Call(self._find, (key,), blocks=True)) is not None

    def _find(self, key: str) -> Task | None:
        return call_publisher(self.parent, self.parent._require_publisher().find, key)


def call_publisher[T](parent: CancellableParent, send: Callable[..., T], *args: Any) -> T:
    """Call `send`. If Orbit stays unreachable and the attempt was asked to stop, raise Cancelled instead."""
    try:
        return send(*args)
    except OrbitError as error:
        if error.outcome_unknown:
            parent.raise_if_cancelled()
        raise


def gather_children(
    parent: CancellableParent,
    steps: Steps,
    children: list[SubmitTask],
    check: CancelCheck,
    name: str | None,
    *,
    strict: bool,
    return_exceptions: bool,
) -> Work:
    """Return the work of `ctx.gather`. The call is numbered now, because the work may run later in another branch."""
    described = Children(children, {} if parent._publisher is None else parent._publisher.aliases)
    naming = steps.name_gather(name, described, check, strict=strict)
    return _gather(parent, steps, described, check, naming, strict=strict, return_exceptions=return_exceptions)


def _gather(
    parent: CancellableParent,
    steps: Steps,
    described: Children,
    check: CancelCheck,
    naming: Work,
    *,
    strict: bool,
    return_exceptions: bool,
) -> Work:
    publisher = parent._require_publisher()  # A context without a client is refused even if there are no children.
    name = yield from naming
    children = described.tasks
    if not children:
        return []
    if check.is_undo:
        children = [replace(child, undo=True) for child in children]
    items = [BatchItem(gather_key(parent.task.task_id, name, number), child) for number, child in enumerate(children)]

    def submit(positions: Iterable[int]) -> Any:
        return call_publisher(parent, publisher.publish_all, [items[position] for position in positions])

    gather = Gather(
        name=name,
        children=described,
        submit=submit,
        read_tasks=partial(call_publisher, parent, publisher.tasks),
        read_outcomes=partial(call_publisher, parent, publisher.outcomes),
        strict=strict,
    )
    stored = yield from steps.gather(gather, check)
    outcomes = [with_restored_result(parent, child, outcome) for child, outcome in zip(children, stored, strict=True)]
    if not return_exceptions and not all(outcome.succeeded for outcome in outcomes):
        raise ChildFailed(outcomes)
    return [outcome.result if outcome.succeeded else ChildFailed([outcome]) for outcome in outcomes]
