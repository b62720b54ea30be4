"""Finds the children that a task has described with `child()`, but has not passed to `gather()`."""

import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.worker.outcomes import Fail
from orbit_sdk.worker.workflows.child_matching import Aliases, call_of


class _Described(NamedTuple):
    child: SubmitTask
    step: str | None


class Ungathered:
    def __init__(self) -> None:
        # By handler, and by the payload's identity, which a copy with other options keeps.
        self._children: dict[str, dict[int, list[_Described]]] = defaultdict(dict)
        self._steps: set[str | None] = set()  # those that have described a child
        self._lock = threading.Lock()

    def add(self, child: SubmitTask, step: str | None) -> None:
        with self._lock:
            self._steps.add(step)
            self._children[child.handler].setdefault(id(child.payload), []).append(_Described(child, step))

    def taking(self, children: Iterable[SubmitTask]) -> Iterator[SubmitTask]:
        """Remove each child as a gather receives it. A child that the gather then refuses was not forgotten."""
        for child in children:
            if isinstance(child, SubmitTask):
                self._remove(child)
            yield child

    def _remove(self, child: SubmitTask) -> None:
        with self._lock:
            by_payload = self._children[child.handler]
            if not by_payload:
                return
            # The task may have replaced the payload too.
            payload_id = id(child.payload) if id(child.payload) in by_payload else next(reversed(by_payload))
            by_payload[payload_id].pop()
            if not by_payload[payload_id]:
                del by_payload[payload_id]

    def forget(self, step: str) -> None:
        if step in self._steps:
            for child in self.described_in(step):
                self._remove(child)

    def described_in(self, step: str | None) -> list[SubmitTask]:
        with self._lock:
            groups = [group for by_payload in self._children.values() for group in by_payload.values()]
        return [described.child for group in groups for described in group if described.step == step]


def without(children: Sequence[SubmitTask], submitted: Sequence[Task], aliases: Aliases) -> list[SubmitTask]:
    """Return the children that are not among the `submitted` tasks. An erased task stands for any of its handler."""
    available = Counter(task.handler if task.erased_at else call_of(task, aliases) for task in submitted)
    left = []
    for child in children:
        match = next((text for text in (call_of(child, aliases), child.handler) if available[text]), None)
        if match is None:
            left.append(child)
        else:
            available[match] -= 1
    return left


def not_gathered(who: str, child: SubmitTask) -> Fail:
    advice = "pass it to gather(), or use publish() to submit it without waiting"
    return Fail("NOT_AWAITED", f"{who} returned without gathering its child {child.handler}: {advice}")
