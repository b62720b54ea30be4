"""Submits the child tasks of a running handler, and reads what became of them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from orbit_sdk.client import OrbitClient
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import InvalidRequest, OrbitError, OutcomeUnknown
from orbit_sdk.limits import BATCH_ITEMS_MAX
from orbit_sdk.models.batches import BatchItem
from orbit_sdk.models.tasks import Accepted, SubmitTask, TaskSummary
from orbit_sdk.repeating import Repetition

T = TypeVar("T")

REPEAT_SECONDS = 30.0  # how long a request without a definite answer is repeated; keys make that safe for submits
_PAGE = 200


@dataclass(frozen=True)
class ChildOutcome:
    """How a child ended. `error` is `{"code", "message", …}` where it did not succeed."""

    task_id: str
    state: str
    result: Any = None
    error: Any = None

    @property
    def succeeded(self) -> bool:
        return self.state == "SUCCEEDED"


class ChildPublisher:
    """Submits with a client that is made with the first child, unless one is given."""

    def __init__(self, credentials: Credentials, *, client: OrbitClient | None = None) -> None:
        self._credentials = credentials
        self._client = client
        self._lock = threading.Lock()

    @property
    def client(self) -> OrbitClient:
        with self._lock:
            if self._client is None:
                self._client = OrbitClient.from_credentials(self._credentials)
            return self._client

    def publish(self, key: str, task: SubmitTask) -> Accepted:
        return _until_known(lambda: self.client.submit_task(key, task))

    def publish_all(self, items: Sequence[BatchItem]) -> list[str]:
        """Submits any number of tasks, and repeats what is not known. Their ids, in order. Raises what refuses one."""
        batches = (items[first : first + BATCH_ITEMS_MAX] for first in range(0, len(items), BATCH_ITEMS_MAX))
        return [task_id for batch in batches for task_id in _until_known(partial(self._publish_batch, batch))]

    def _publish_batch(self, items: Sequence[BatchItem]) -> list[str]:
        try:
            results = self.client.submit_tasks(items).items
        except InvalidRequest:  # too large together; what is wrong with one of them is said here
            return [self.publish(one.key, one.task).task_id for one in items]
        for result in results:
            if result.error is not None:
                raise OutcomeUnknown(str(result.error)) if result.to_repeat else result.error
        return [result.receipt.task_id for result in results if result.receipt is not None]

    def outcomes(self, task_ids: Sequence[str]) -> list[ChildOutcome] | None:
        """How those tasks, children of one parent, ended, or what replays them; None if one has not ended."""
        return _until_known(partial(self._read_outcomes, task_ids))

    def _read_outcomes(self, task_ids: Sequence[str]) -> list[ChildOutcome] | None:
        known: dict[str, TaskSummary] = {}

        def read(task_id: str) -> TaskSummary:
            if task_id not in known:
                known[task_id] = self.client.get_task(task_id)
                if len(known) == 1:
                    known.update(_siblings(self.client, known[task_id], task_ids))
            return known[task_id]

        found = []
        for task_id in task_ids:
            task = read(task_id)
            while task.replayed_as is not None:
                task = read(task.replayed_as)
            if not task.ended:
                return None
            error = None if task.error is None else {"code": task.error.code, "message": task.error.message}
            found.append(ChildOutcome(task.task_id, str(task.state), task.raw.get("result"), error))
        return found

    def use(self, credentials: Credentials) -> None:
        """Go on with a rotated token."""
        with self._lock:
            client, self._client, self._credentials = self._client, None, credentials
        if client is not None:
            client.close()

    def close(self) -> None:
        self.use(self._credentials)


def _until_known(request: Callable[[], T]) -> T:
    """Repeats a request while Orbit gives no definite answer: a node that restarts must not fail the parent."""
    repetition: Repetition | None = None
    while True:
        try:
            return request()
        except OrbitError as error:
            # Counted from the first failure: a request that timed out has taken all of that time by itself.
            repetition = repetition or Repetition(REPEAT_SECONDS)
            time.sleep(repetition.delay_after(error))


def _siblings(client: OrbitClient, child: TaskSummary, task_ids: Sequence[str]) -> dict[str, TaskSummary]:
    """The children of its parent, from the newest on, until all that are asked for are among them."""
    found = {child.task_id: child}
    left = set(task_ids) - found.keys()
    if left and child.parent_task_id is not None:
        for task in client.list_tasks(parent_task_id=child.parent_task_id, results=True, page_size=_PAGE):
            found[task.task_id] = task
            left.discard(task.task_id)
            if not left:
                break
    return found
