"""Builds and validates the child tasks of `ctx.child`, `ctx.publish` and `ctx.gather`, and derives their keys."""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial, singledispatch
from typing import Any, Protocol, TypedDict

from orbit_sdk.contract.gathers import key_prefix
from orbit_sdk.contract.record_names import digest
from orbit_sdk.encoding.typed_marks import unwrapped
from orbit_sdk.encoding.values import copied
from orbit_sdk.errors import IdempotencyConflict, InvalidRequest
from orbit_sdk.models.debounce import Debounce
from orbit_sdk.models.tasks import Accepted, RetryPolicy, SequenceOnFailure, SubmitTask, Task, checked_tags
from orbit_sdk.worker.workflows.branches import current_task
from orbit_sdk.worker.workflows.caller import Caller
from orbit_sdk.worker.workflows.child_matching import content_of
from orbit_sdk.worker.workflows.publishing import ChildOutcome, ChildPublisher

type TaskDefinition = Any

Find = Callable[[str], Task | None]  # returns the task that has an idempotency key


class Parent(Caller, Protocol):
    # By handler and version, the function that restores the types of a child's result.
    _result_readers: dict[tuple[str, str], Callable[[Any], Any]]

    def _require_publisher(self) -> ChildPublisher: ...


class SubmissionOptions(TypedDict, total=False):
    """The options of a child task. Without a `priority` or a `fairness_key`, the child inherits the parent's."""

    queue: str | None
    version: str
    payload_version: str
    priority: int | None
    delay_ms: int | None
    expires_in_ms: int | None
    attempt_timeout_ms: int | None
    retry: RetryPolicy | None
    resource_key: str | None
    fairness_key: str | None
    debounce: Debounce | None
    sensitive: bool
    tags: Sequence[str]
    sequence_key: str | None
    sequence_on_failure: SequenceOnFailure | None


class ChildOptions(SubmissionOptions, total=False):
    args: Sequence[Any]
    kwargs: Mapping[str, Any] | None


def build_child(parent: Parent, handler: str | TaskDefinition, payload: Any, options: ChildOptions) -> SubmitTask:
    unknown = sorted(options.keys() - ChildOptions.__optional_keys__)
    if unknown:
        known = ", ".join(sorted(ChildOptions.__optional_keys__))
        raise TypeError(f"a child task has no option {', '.join(unknown)}; its options are {known}")
    if isinstance(handler, str):
        if options.get("args") or options.get("kwargs"):
            raise TypeError(f"args and kwargs are for tasks of an App: pass a payload to the handler {handler!r}")
        child = SubmitTask(queue=parent.task.queue_id, handler=handler, payload=copied(payload))
    else:
        publisher = parent._require_publisher()
        args = _arguments(getattr(handler, "name", "a child"), payload, options)
        child = submission_of_child(handler, args, options.get("kwargs") or {}, publisher)
        publisher.expect(handler)  # A publisher that runs the children itself needs their functions.
        version = options.get("version") or child.handler_version
        parent._result_readers[child.handler, version] = partial(result_of_child, handler)
    overrides = _overridden_fields(child, options)
    child = replace(child, **overrides, parent_task_id=parent.task.task_id, parent_fencing_token=parent.fencing_token)
    return within_tenant(handler, child, parent.task.tags)


def _overridden_fields(child: SubmitTask, options: ChildOptions) -> dict[str, Any]:
    overrides: dict[str, Any] = {}
    for name, value in options.items():
        if name in ("args", "kwargs"):
            continue
        if value is None and name != "debounce":
            continue  # None means "not given", but `debounce=None` turns off the task's own option.
        field = "handler_version" if name == "version" else name
        overrides[field] = value
    if "tags" in overrides:
        overrides["tags"] = (*child.tags, *checked_tags(overrides["tags"]))
    if "delay_ms" in overrides:
        overrides["available_at"] = None  # The delay replaces a start time that the task itself has set.
    return overrides


@singledispatch
def submission_of_child(
    task: Any, args: Sequence[Any], kwargs: Mapping[str, Any], publisher: ChildPublisher
) -> SubmitTask:
    """Return an App task's submission. The Django integration overrides this and the next two for its tasks."""
    if not hasattr(task, "request"):
        kinds = "a name or a task of an App or of Django"
        raise TypeError(f"a child's handler must be {kinds}, not {type(task).__name__}")
    submission: SubmitTask = task.request(args, kwargs)
    publisher.note_aliases(submission.handler, task.options.aliases)
    # With None, the child inherits the parent's priority instead of the App's default.
    return replace(submission, priority=task.priority)


@singledispatch
def within_tenant(task: Any, child: SubmitTask, parent_tags: Sequence[str]) -> SubmitTask:
    """Put the child in its parent's tenant, or else in the active one."""
    return task._within_tenant(child, parent_tags) if hasattr(task, "_within_tenant") else child


@singledispatch
def result_of_child(task: Any, result: Any) -> Any:
    return task._types.result(result) if hasattr(task, "_types") else unwrapped(result)


def with_restored_result(parent: Parent, child: SubmitTask, outcome: ChildOutcome) -> ChildOutcome:
    read = parent._result_readers.get((child.handler, child.handler_version), unwrapped)
    return replace(outcome, result=read(outcome.result))


def _arguments(name: str, positional: Any, options: ChildOptions) -> Sequence[Any]:
    if positional is not None and "args" in options:
        raise TypeError(f"{name}: pass the arguments either after the task or as args=, not both")
    args = options.get("args", ()) if positional is None else positional
    if isinstance(args, str | bytes | Mapping) or not isinstance(args, Iterable):
        raise TypeError(f"{name}: args must be a tuple or a list, not {type(args).__name__}; use kwargs= for keywords")
    return list(args)


def adopt(parent: Parent, children: Iterable[SubmitTask]) -> list[SubmitTask]:
    """Make each task of a gather a child of the running attempt, because Orbit wakes a parent only for its own."""
    task_id = parent.task.task_id
    adopted = []
    for number, child in enumerate(children):
        if not isinstance(child, SubmitTask):
            raise TypeError(f"children[{number}] must be a ctx.child(…) or a SubmitTask, not {type(child).__name__}")
        if child.parent_task_id not in (None, task_id):
            raise InvalidRequest(f"children[{number}].parent_task_id", "must be omitted or be the id of this task")
        if child.debounce is not None:
            reason = "cannot be used in gather(), because a child that is replaced has no result"
            raise InvalidRequest(f"children[{number}].debounce", reason)
        if child.unique_key is not None:
            reason = "cannot be used in gather(), because the task that holds the key may not be a child of this one"
            raise InvalidRequest(f"children[{number}].unique_key", reason)
        if child.sequence_key is not None and child.sequence_key == parent.task.sequence_key:
            reason = "must differ from that of this task, because each would wait for the other"
            raise InvalidRequest(f"children[{number}].sequence_key", reason)
        # A generator may reuse the payload's objects for its next child. `build_child` has made its own copy.
        payload = copied(child.payload) if child.parent_task_id is None else child.payload
        adopted.append(
            replace(child, payload=payload, parent_task_id=task_id, parent_fencing_token=parent.fencing_token)
        )
    return adopted


class ChildKeys:
    """Derives the idempotency keys of `ctx.publish`, so that a call has the same key in every attempt."""

    def __init__(self, task_id: str) -> None:
        self._prefix = key_prefix(task_id)
        self._handler: object = None  # the thread and the asyncio task in which the handler runs
        self._numbers: dict[str | None, int] = defaultdict(int)  # by scope
        self._equal_children: dict[tuple[str | None, str], int] = defaultdict(int)  # by scope and digest
        self._taken_by_branches: set[str] = set()  # numbered keys that `repeat_numbered` has used
        # The cache of `_read_numbered`, by scope.
        self._earlier: dict[str | None, defaultdict[str, list[int]]] = {}
        self._lock = threading.Lock()
        self._matching = threading.Lock()  # It is held during requests, so an event loop must not take it.

    @contextmanager
    def in_handler(self) -> Iterator[None]:
        """During the block, any other thread or asyncio task is a branch."""
        outer, self._handler = self._handler, _current_place()
        try:
            yield
        finally:
            self._handler = outer

    def is_in_branch(self) -> bool:
        return self._handler not in (None, _current_place())

    def suffix_of(self, key: str) -> str:
        """Return the part of a key that stays the same in a replay."""
        return key.removeprefix(self._prefix)

    def with_suffix(self, suffix: str) -> str:
        return self._prefix + suffix

    def of_caller(self, given: str) -> str:
        return f"{self._prefix}={given}"

    def next_numbered(self, scope: str | None) -> str:
        """Return the key for the handler's next child, which is identified by its number in the scope."""
        with self._lock:
            while True:
                self._numbers[scope] += 1
                key = self._key(scope, self._numbers[scope])
                if key not in self._taken_by_branches:
                    return key

    def next_in_branch(self, scope: str | None, child: SubmitTask) -> str:
        """Return the key for a branch's child, which is identified by its content and options."""
        # Children with the same digest are interchangeable, so it does not matter in which order they are numbered.
        content = _digest_with_options(child)
        with self._lock:
            self._equal_children[scope, content] += 1
            return self._key(scope, f"of-{content}-{self._equal_children[scope, content]}")

    def existing_in_branch(self, scope: str | None, key: str, child: SubmitTask, find: Find) -> str:
        """Return the child's next key in another `scope` if only that has a task, and otherwise `key`."""
        content = _digest_with_options(child)
        with self._matching:
            other_key = self._key(scope, f"of-{content}-{self._equal_children[scope, content] + 1}")
            if find(other_key) is None or find(key) is not None:
                return key
            return self.next_in_branch(scope, child)

    def repeat_numbered(
        self, scope: str | None, key: str, child: SubmitTask, find: Find, submit: Callable[[str], Accepted]
    ) -> Accepted | None:
        """Resubmit the child of a branch or an exception handler under the numbered key of an earlier release.

        `key` is the one that this release derives from the child's content. Return None if `key` already has a task, or
        if no earlier numbered child matches.
        """
        with self._matching:
            if scope not in self._earlier:
                self._earlier[scope] = self._read_numbered(scope, find)
            earlier = self._earlier[scope]
            numbers = [*earlier[content_of(child)], *earlier[child.handler]]
            unreached = [self._key(scope, number) for number in numbers if number > self._numbers[scope]]
            candidates = [candidate for candidate in unreached if candidate not in self._taken_by_branches]
            if not candidates or find(key) is not None:
                return None
            for candidate in candidates:
                try:
                    accepted = submit(candidate)
                except IdempotencyConflict:
                    continue  # That child has another payload or other options.
                self._taken_by_branches.add(candidate)
                return accepted
        return None

    def _read_numbered(self, scope: str | None, find: Find) -> defaultdict[str, list[int]]:
        """Return the numbers of the unreached earlier children by their content, or by handler if that was erased."""
        numbers = defaultdict(list)
        number = self._numbers[scope] + 1
        while (task := find(self._key(scope, number))) is not None:
            numbers[task.handler if task.erased_at else content_of(task)].append(number)
            number += 1
        return numbers

    def _key(self, scope: str | None, name: object) -> str:
        return f"{self._prefix}{name}" if scope is None else f"{self._prefix}step-{digest([scope])}:{name}"


def _digest_with_options(child: SubmitTask) -> str:
    options = (child.queue, child.priority, child.delay_ms, child.resource_key, child.sequence_key)
    return digest([content_of(child), *map(str, options), str(child.fairness_key), *child.tags])


def _current_place() -> object:
    return threading.get_ident(), current_task()
