"""Submits the child tasks of a running handler, and reads their outcomes, through Orbit's HTTP API.

Each child has the same idempotency key in every attempt. Orbit answers with a conflict if anything has changed.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.client.repeating import RetryBackoff
from orbit_sdk.client.restarts import without_retries
from orbit_sdk.client.same_calls import earlier_task, with_aliases
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contract.limits import BATCH_ITEMS_MAX
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import (
    ApiError,
    BatchItemError,
    IdempotencyConflict,
    InvalidRequest,
    NotFound,
    OrbitError,
    OutcomeUnknown,
    PermissionDenied,
)
from orbit_sdk.models.batches import BatchItem, BatchItemResult
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask, Task, TaskSummary
from orbit_sdk.states import Policy
from orbit_sdk.worker.workflows import full_errors
from orbit_sdk.worker.workflows.child_matching import Aliases
from orbit_sdk.worker.workflows.step_codec import ChildOutcome as ChildOutcome
lazy from orbit_sdk.client.blocking import OrbitClient

RETRY_SECONDS = 30.0


class BacklogFull(Exception):
    """A limit on unfinished tasks was reached. `accepted` has the ids of the other items, by index."""

    def __init__(self, refusal: OrbitError, accepted: dict[int, str]) -> None:
        super().__init__(str(refusal))
        self.refusal = refusal
        self.accepted = accepted


class ChildPublisher:
    def __init__(self, credentials: Credentials, *, client: OrbitClient | None = None) -> None:
        self._credentials = credentials
        self._client = client
        self._creates_queues = False
        self.aliases: Aliases = {}  # of the tasks that have become children
        self._lock = threading.Lock()

    @property
    def client(self) -> OrbitClient:
        with self._lock:
            if self._client is None:
                self._client = OrbitClient.from_credentials(self._credentials)
                if self._creates_queues:
                    make_missing_queues(self._client)
            return self._client

    @property
    def policy(self) -> Policy | None:
        return self._credentials.policy

    def create_missing_queues(self) -> None:
        """From now on, create a child's queue if it does not exist and the credential may do so."""
        with self._lock:
            if self._client is not None and not self._creates_queues:
                make_missing_queues(self._client)
            self._creates_queues = True

    def expect(self, task: Any) -> None:
        """Do nothing. A subclass that runs children itself overrides this to learn their functions."""

    def note_aliases(self, name: str, aliases: Sequence[str] | None) -> None:
        if aliases and self.aliases.get(name) != aliases:
            with self._lock:
                self.aliases = {**self.aliases, name: aliases}  # Other threads read it without the lock.

    def queue_id(self, queue: str) -> str:
        return _retry_until_known(partial(self._look_up_queue, queue))

    def _look_up_queue(self, name: str) -> str:
        try:
            return self.client.credentials.queue_id(name)
        except InvalidRequest:  # Credentials need not list every queue.
            for queue in self.client.list_queues(page_size=200):
                if queue.name == name:
                    return queue.queue_id
            raise

    def publish(self, key: str, task: SubmitTask) -> Accepted:
        """Submit a child. Raises IdempotencyConflict if the key has one with another task or other arguments."""
        child = with_aliases(task, self.aliases.get(task.handler, ()))
        try:
            return _retry_until_known(lambda: self.client.submit_task(key, child))
        except IdempotencyConflict as conflict:
            if not conflict.detail("same_call"):
                raise
            return earlier_task(conflict)

    def publish_all(self, items: Sequence[BatchItem]) -> list[str]:
        """Submit the items, and return their task IDs in order. Raises BacklogFull."""
        task_ids: dict[int, str] = {}
        try:
            for first in range(0, len(items), BATCH_ITEMS_MAX):
                for index, task_id in self._publish_batch(items[first : first + BATCH_ITEMS_MAX]):
                    task_ids[first + index] = task_id
        except (ApiError, BatchItemError) as error:
            if error.code in full_errors.BY_CODE:
                raise BacklogFull(full_errors.as_api_error(error), task_ids) from error
            raise
        return list(task_ids.values())

    def _publish_batch(self, items: Sequence[BatchItem]) -> Iterator[tuple[int, str]]:
        results = _retry_until_known(partial(self._submit_together, items))
        if results is None:
            for index, item in enumerate(items):
                yield index, self.publish(item.key, item.task).task_id
            return
        for index, result in enumerate(results):
            if result.receipt is not None:
                yield index, result.receipt.task_id
        for result in results:
            if result.error is not None:
                raise result.error

    def _submit_together(self, items: Sequence[BatchItem]) -> Sequence[BatchItemResult] | None:
        """Submit the items as one batch. Return None if they must be submitted one at a time instead."""
        try:
            results = self.client.submit_tasks(items).items
        except InvalidRequest:  # too large for one batch, or one of them is invalid
            return None
        # Only `publish` recognizes a child whose options or name a deploy has changed.
        if any(result.error is not None and result.error.code == "IDEMPOTENCY_CONFLICT" for result in results):
            return None
        # An item with an unknown outcome may have been accepted, and the caller needs its id. Raising OutcomeUnknown
        # makes `_retry_until_known` repeat the batch.
        other_failures = [result for result in results if result.error and result.error.code not in full_errors.BY_CODE]
        if other_failures and other_failures[0].to_repeat:
            raise OutcomeUnknown(str(other_failures[0].error))
        return results

    def tasks(self, task_ids: Sequence[str]) -> list[Task] | None:
        """Return the tasks, or None if one has been deleted."""
        try:
            return _retry_until_known(lambda: [task_with_payload(self.client, task_id) for task_id in task_ids])
        except NotFound:
            return None

    def find(self, key: str) -> Task | None:
        try:
            return _retry_until_known(partial(task_with_payload, self.client, reference_of(key)))
        except NotFound, PermissionDenied:
            return None

    def outcomes(self, task_ids: Sequence[str]) -> list[ChildOutcome] | None:
        """Return how the children ended, or None if one of them, or its latest replay, has not ended."""
        return _retry_until_known(partial(self._read_outcomes, task_ids))

    def _read_outcomes(self, task_ids: Sequence[str]) -> list[ChildOutcome] | None:
        siblings = self._siblings(task_ids)
        outcomes = []
        for task_id in task_ids:
            task = siblings.get(task_id) or self.client.get_task(task_id)
            while task.replayed_as is not None:
                task = siblings.get(task.replayed_as) or self.client.get_task(task.replayed_as)
            if not task.ended:
                return None
            error = None if task.error is None else {"code": task.error.code, "message": task.error.message}
            outcomes.append(ChildOutcome(task.task_id, str(task.state), task.raw.get("result"), error))
        return outcomes

    def _siblings(self, task_ids: Sequence[str]) -> dict[str, TaskSummary]:
        """Read the parent's list of children, which saves a request for each."""
        first = self.client.get_task(task_ids[0])
        siblings: dict[str, TaskSummary] = {first.task_id: first}
        missing = set(task_ids[1:])
        if missing and first.parent_task_id is not None:
            for task in self.client.list_tasks(parent_task_id=first.parent_task_id, results=True, page_size=200):
                siblings[task.task_id] = task
                missing.discard(task.task_id)
                if not missing:
                    break
        return siblings

    def use(self, credentials: Credentials) -> None:
        with self._lock:
            client, self._client, self._credentials = self._client, None, credentials
        if client is not None:
            client.close()

    def close(self) -> None:
        self.use(self._credentials)


def repeated(conflict: IdempotencyConflict, queue_id: str, created_at: datetime) -> Accepted:
    """Return the receipt of the earlier child that a conflict names."""
    receipt = Receipt(conflict.detail("task_id"), queue_id, "1", created_at, deduplicated=True)
    return Accepted(receipt, task=None, request_id=conflict.request_id or "")


@without_retries()  # This loop replaces the client's own retries.
def _retry_until_known[T](request: Callable[[], T]) -> T:
    """Retry a request while its outcome is unknown, so that a server's restart does not fail the parent."""
    backoff: RetryBackoff | None = None
    while True:
        try:
            return request()
        except OrbitError as error:
            # The period starts at the first failure, because a request that times out could use up all of it.
            backoff = backoff or RetryBackoff(RETRY_SECONDS)
            time.sleep(backoff.delay_after(error))  # This raises the error if it is final, or the time is up.
