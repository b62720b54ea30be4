"""`chain`, `group` and `chord`: tasks of an App that run in sequence, in parallel, or both.

    chain(fetch.s(url), parse.s(), store.s()).delay()
    chord(group(price.s(line) for line in lines), total.s()).delay()

What is sent is one task (`orbit.flow`) that any worker of the queue runs; the others are its children.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.errors import ConfigError
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask
from orbit_sdk.wire import without_none
from orbit_sdk.worker.flows import FLOW_HANDLER, FLOW_VERSION

if TYPE_CHECKING:
    from orbit_sdk.app.tasks import AppTask


@dataclass(frozen=True)
class Signature:
    """A task with (some of) its arguments, to be put into a flow. The result of what ran before it comes first, unless
    it is `immutable`."""

    task: AppTask[Any, Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    immutable: bool = False

    def part(self) -> dict[str, Any]:
        task = self.task
        part = {
            "handler": task.name,
            "handler_version": task.version,
            "queue": task.app.credentials.queue_id(task.queue),
            "args": list(self.args),
            "kwargs": dict(self.kwargs),
            "immutable": self.immutable or None,
            "priority": task.priority,
            "retry": None if task.retry is None else task.retry.as_json(),
        }
        return without_none(part)


@dataclass(frozen=True)
class Flow:
    """What `chain`, `group` and `chord` make."""

    kind: str
    parts: Sequence[Signature | Flow]
    then: Signature | Flow | None = None

    def part(self) -> dict[str, Any]:
        part: dict[str, Any] = {self.kind: [one.part() for one in self.parts]}
        return part if self.then is None else {**part, "then": self.then.part()}

    @property
    def tasks(self) -> Iterator[AppTask[Any, Any]]:
        """The tasks that it will run, in order."""
        for one in [*self.parts, *([] if self.then is None else [self.then])]:
            yield from [one.task] if isinstance(one, Signature) else one.tasks

    def delay(self) -> TaskHandle[Any]:
        """Send the flow, into the queue of its first task. The handle's result is the flow's."""
        return self.apply_async()

    def apply_async(self, *, key: str | None = None) -> TaskHandle[Any]:
        """Send the flow. `key` is the idempotency key, as with a task."""
        first = next(self.tasks, None)
        if first is None:
            raise ConfigError(f"there is no task in this {self.kind}")
        task = SubmitTask(first.queue, FLOW_HANDLER, {"flow": self.part()}, FLOW_VERSION, retry=RetryPolicy.safe())
        return first.app._submit(key, task)


def chain(*parts: Signature | Flow) -> Flow:
    """One after the other; each is given the result of the one before as its first argument."""
    return _flow("chain", parts)


def group(*parts: Signature | Flow | Iterable[Signature | Flow]) -> Flow:
    """In parallel; the result is the list of theirs."""
    if len(parts) == 1 and not isinstance(parts[0], Signature | Flow):
        return _flow("group", parts[0])
    return _flow("group", parts)


def chord(header: Flow | Iterable[Signature | Flow], then: Signature | Flow) -> Flow:
    """A group, and then a task that is given the list of its results; of an empty group, the empty list."""
    if isinstance(header, Flow):
        header = header.parts if header.kind == "group" else [header]
    return _flow("chord", header, then)


def _flow(kind: str, parts: Iterable[Any], then: Signature | Flow | None = None) -> Flow:
    found = tuple(parts)
    if not all(isinstance(part, Signature | Flow) for part in found):
        raise ConfigError(f"a {kind} is made of task.s(…) and of other flows")
    return Flow(kind, found, then)
