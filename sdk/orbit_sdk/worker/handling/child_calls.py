"""Derives the idempotency keys of a handler's child tasks, and submits those children, for `Context`.

The *publisher* is the client that submits and reads children. `Work` is a generator that yields whatever it must wait
for, so that threads and coroutines can both run it.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol, TypeVar

from orbit_sdk.errors import OrbitError
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.shared.gathers import gather_key
from orbit_sdk.worker.outcomes import ChildFailed
from orbit_sdk.worker.workflows.children import Parent, with_restored_result
from orbit_sdk.worker.workflows.fingerprints import digest
from orbit_sdk.worker.workflows.gathering import Gather
from orbit_sdk.worker.workflows.steps import Steps
from orbit_sdk.worker.workflows.work import Work

T = TypeVar("T")


class ChildKeys:
    """Numbers the calls of `publish` in one attempt. The same call gets the same key in every attempt."""

    def __init__(self) -> None:
        self._calls: Counter[str | None] = Counter()  # By the step that made the call, if any.
        self._lock = threading.Lock()

    def next_key(self, task_id: str, given: str | None, steps: Steps | None) -> str:
        """Return the idempotency key of the next child: from the caller's `given` key, or else from a counter."""
        if given is not None:
            return f"child:{task_id}:={given}"
        # Later attempts skip a recorded step, so the calls inside it must not shift the numbers of those after it.
        step = None if steps is None else steps.current
        scope = "" if step is None else f"step-{digest([step])}:"
        with self._lock:
            self._calls[step] += 1
            return f"child:{task_id}:{scope}{self._calls[step]}"


class CancellableParent(Parent, Protocol):
    """Implemented by `Context`."""

    def raise_if_cancelled(self) -> None: ...


def call_publisher(parent: CancellableParent, send: Callable[..., T], *args: Any) -> T:
    """Return `send(*args)`. If Orbit stays unreachable for an attempt that was asked to stop, raise Cancelled.

    After a cancel or a deadline, Orbit does not retry a failed attempt. The connection error would then fail the task.
    """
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
    *,
    naming: Work,
    strict: bool,
    return_exceptions: bool,
) -> Work:
    """Submit the children of `ctx.gather`, wait for them, and return their results in order.

    `naming` comes from `Steps.name_gather`. The other arguments are those of `Context.gather`.
    """
    publisher = parent._require_publisher()  # A context without a client is refused even if there are no children.
    name = yield from naming
    if not children:
        return []
    items = [BatchItem(gather_key(parent.task.task_id, name, number), child) for number, child in enumerate(children)]

    def submit(positions: Iterable[int]) -> Any:
        return call_publisher(parent, publisher.publish_all, [items[position] for position in positions])

    gather = Gather(
        name=name,
        children=children,
        submit=submit,
        read_tasks=partial(call_publisher, parent, publisher.tasks),
        read_outcomes=partial(call_publisher, parent, publisher.outcomes),
        strict=strict,
    )
    # This submits the children unless an earlier attempt has, and suspends the task until all have ended. Their results
    # come back as JSON, which `with_restored_result` converts to the declared types.
    stored = yield from steps.gather(gather)
    outcomes = [with_restored_result(parent, child, outcome) for child, outcome in zip(children, stored, strict=True)]
    if not return_exceptions and not all(outcome.succeeded for outcome in outcomes):
        raise ChildFailed(outcomes)
    return [outcome.result if outcome.succeeded else ChildFailed([outcome]) for outcome in outcomes]
