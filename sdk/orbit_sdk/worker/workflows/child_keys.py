"""Derives the idempotency keys of the children of `ctx.publish`, so that a call has the same key in every attempt."""

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from orbit_sdk.contract.gathers import key_prefix
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models.tasks import Accepted, SubmitTask, Task
from orbit_sdk.worker.workflows.branches import current_task
from orbit_sdk.worker.workflows.fingerprints import content_of, digest

Find = Callable[[str], Task | None]  # returns the task that has an idempotency key


class ChildKeys:
    def __init__(self, task_id: str) -> None:
        self._prefix = key_prefix(task_id)
        self._handler: object = None  # the thread and the asyncio task in which the handler runs
        self._numbers: Counter[str | None] = Counter()  # by scope
        self._equal_children: Counter[tuple[str | None, str]] = Counter()  # by scope and digest
        self._taken_by_branches: set[str] = set()  # numbered keys that `repeat_numbered` has used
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

    def of_caller(self, given: str) -> str:
        return f"{self._prefix}={given}"

    def next_numbered(self, scope: str | None) -> str:
        with self._lock:
            while True:
                self._numbers[scope] += 1
                key = self._key(scope, self._numbers[scope])
                if key not in self._taken_by_branches:
                    return key

    def next_in_branch(self, scope: str | None, child: SubmitTask) -> str:
        # Equal children are interchangeable, so any order numbers them.
        options = (child.queue, child.priority, child.delay_ms, child.resource_key, child.sequence_key)
        content = digest([content_of(child), *map(str, options), str(child.fairness_key), *child.tags])
        with self._lock:
            self._equal_children[scope, content] += 1
            return self._key(scope, f"of-{content}-{self._equal_children[scope, content]}")

    def repeat_numbered(
        self, scope: str | None, key: str, child: SubmitTask, find: Find, submit: Callable[[str], Accepted]
    ) -> Accepted | None:
        """Before 2.0.0, branches numbered their children too. Resubmit under such a key, if the child has one."""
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


def _current_place() -> object:
    return threading.get_ident(), current_task()
