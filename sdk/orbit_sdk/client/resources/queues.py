"""The client's methods for queues, their fairness keys and their workers."""

import enum
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from orbit_sdk.client.answers import CREATED, one, page
from orbit_sdk.client.blocking_base import BlockingBase
from orbit_sdk.client.queue_lookup import looks_up_queues
from orbit_sdk.encoding.wire import Answer, Call, Request, check_id, get, post, query_of, without_none
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.queues import ConnectedWorker, Queue, QueueKey, QueueStats, StartRate
from orbit_sdk.states import RetryPriority, TaskState


class Unset(enum.Enum):
    """The default for an argument that should stay unchanged, used where None removes a limit."""

    UNSET = "unset"


UNSET = Unset.UNSET


class QueueMethods(BlockingBase):
    def create_queue(
        self,
        name: str,
        *,
        max_unfinished: int | None = None,
        max_running: int | None = None,
        start_rate: StartRate | None = None,
        weight: int | None = None,
        default_priority: int | None = None,
        retry_priority: RetryPriority | str | None = None,
        key_max_running: int | None = None,
        key_start_rate: StartRate | None = None,
    ) -> Queue:
        """Create a queue. A limit of None means unlimited.

        `key_max_running` and `key_start_rate` apply to each fairness key separately.
        """
        document = {
            "name": name,
            "max_unfinished": max_unfinished,
            "max_running": max_running,
            "start_rate": _rate(start_rate),
            "weight": weight,
            "default_priority": default_priority,
            "retry_priority": retry_priority,
            "key_max_running": key_max_running,
            "key_start_rate": _rate(key_start_rate, "key_start_rate"),
        }

        def verify_and_cache_id(answer: Answer) -> Queue:
            queue = one(Queue, "queue", name=name)(answer)
            self.credentials = self.credentials.with_queues({name: queue.queue_id})
            return queue

        return self.call(post("/v1/queues", without_none(document), verify_and_cache_id, CREATED))

    def list_queues(self, *, page_size: int | None = None, cursor: str | None = None) -> Iterator[Queue]:
        """Iterate over the queues."""
        return self._items(page("/v1/queues", Queue, page_size, cursor))

    @looks_up_queues
    def get_queue(self, queue: str) -> Queue:
        """Fetch a queue by name or ID."""
        queue_id = self.credentials.queue_id(queue)
        return self.call(get(f"/v1/queues/{queue_id}", one(Queue, "queue", queue_id=queue_id)))

    @looks_up_queues
    def update_queue(
        self,
        queue: str,
        revision: str,
        *,
        max_unfinished: int | None | Unset = UNSET,
        max_running: int | None | Unset = UNSET,
        start_rate: StartRate | None | Unset = UNSET,
        weight: int | Unset = UNSET,
        default_priority: int | None | Unset = UNSET,
        retry_priority: RetryPriority | str | Unset = UNSET,
        key_max_running: int | None | Unset = UNSET,
        key_start_rate: StartRate | None | Unset = UNSET,
    ) -> Queue:
        """Update a queue if it is still at `revision`. None removes a limit; omitted arguments stay unchanged."""
        document: dict[str, Any] = {
            "revision": revision,
            "max_unfinished": max_unfinished,
            "max_running": max_running,
            "start_rate": _rate(start_rate),
            "weight": weight,
            "default_priority": default_priority,
            "retry_priority": retry_priority,
            "key_max_running": key_max_running,
            "key_start_rate": _rate(key_start_rate, "key_start_rate"),
        }
        changes = {name: value for name, value in document.items() if value is not UNSET}
        return self.call(_queue_action(self.credentials.queue_id(queue), "", changes, method="PATCH"))

    @looks_up_queues
    def pause_queue(self, queue: str, *, reason: str | None = None) -> Queue:
        """Pause a queue. It still accepts tasks, but none are claimed or started. Safe to retry."""
        return self.call(_queue_action(self.credentials.queue_id(queue), ":pause", without_none({"reason": reason})))

    @looks_up_queues
    def resume_queue(self, queue: str) -> Queue:
        """Let a paused queue start tasks again."""
        return self.call(_queue_action(self.credentials.queue_id(queue), ":resume", {}))

    @looks_up_queues
    def lift_hold(self, queue: str, *, key: str | None = None) -> Queue:
        """End the hold that a `Snooze` has put on a queue, or on its fairness key `key`. Snoozed tasks still wait."""
        return self.call(_queue_action(self.credentials.queue_id(queue), ":lift-hold", without_none({"key": key})))

    @looks_up_queues
    def delete_queue(self, queue: str) -> Queue:
        """Delete a queue that has no unfinished tasks, dead letters, plans or connected workers. Safe to retry.

        The result has `deleted_at`.
        """
        queue_id = self.credentials.queue_id(queue)
        return self.call(Call(Request("DELETE", f"/v1/queues/{queue_id}"), one(Queue, "queue", queue_id=queue_id)))

    @looks_up_queues
    def list_workers(
        self,
        *,
        queue: str | None = None,
        app_version: str | None = None,
        page_size: int | None = None,
        cursor: str | None = None,
    ) -> Iterator[ConnectedWorker]:
        """Iterate over the connected workers, oldest session first."""
        queue_id = None if queue is None else self.credentials.queue_id(queue)
        query = query_of(queue_id=queue_id, app_version=app_version)
        return self._items(page("/v1/workers", ConnectedWorker, page_size, cursor, query))

    def drain_worker(self, session_id: str, *, reason: str | None = None) -> ConnectedWorker:
        """Make a worker finish its tasks and reconnect. It gets no new tasks until then. Safe to retry."""
        path = f"/v1/workers/{check_id(session_id, place='session_id')}:drain"
        verify = one(ConnectedWorker, "worker", session_id=session_id)
        return self.call(post(path, without_none({"reason": reason}), verify))

    @looks_up_queues
    def queue_stats(self, queue: str, *, states: Iterable[TaskState | str] = ()) -> QueueStats:
        """Fetch a queue's task counts and waiting times.

        With `states`, finished tasks in other states are not counted, which is faster in a queue with a long history.
        Unfinished tasks are always counted.
        """
        path = f"/v1/queues/{self.credentials.queue_id(queue)}/stats"
        return self.call(get(path, one(QueueStats, "stats"), query_of(state=states)))

    @looks_up_queues
    def set_queue_key(
        self,
        queue: str,
        key: str,
        *,
        weight: int | None | Unset = UNSET,
        max_running: int | None | Unset = UNSET,
        start_rate: StartRate | None | Unset = UNSET,
        paused: bool | None = None,
    ) -> QueueKey:
        """Change the given settings of one fairness key. None restores the default weight or limit. Safe to retry.

        A call without any setting restores all defaults, which also resumes the key.
        """
        settings = {
            "weight": 1 if weight is None else weight,
            "max_running": max_running,
            "start_rate": _rate(start_rate),
            "paused": UNSET if paused is None else paused,
        }
        changes = {name: value for name, value in settings.items() if value is not UNSET}
        path = f"/v1/queues/{self.credentials.queue_id(queue)}/keys"
        # PATCH changes only the given settings. POST replaces all, and gives the omitted ones their defaults.
        method = "PATCH" if changes else "POST"
        return self.call(post(path, {"key": key, **changes}, one(QueueKey, "key", key=key), method=method))

    @looks_up_queues
    def list_queue_keys(
        self, queue: str, *, key: str | None = None, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[QueueKey]:
        """Iterate over the fairness keys that have settings, a hold, or ready or running tasks, in key order.

        With `key`, only that key is listed.
        """
        path, filters = f"/v1/queues/{self.credentials.queue_id(queue)}/keys", without_none({"key": key})
        return self._items(page(path, QueueKey, page_size, cursor, query_of(**filters), **filters))


def _queue_action(queue_id: str, suffix: str, document: Mapping[str, Any], method: str = "POST") -> Call[Queue]:
    return post(f"/v1/queues/{queue_id}{suffix}", document, one(Queue, "queue", queue_id=queue_id), method=method)


def _rate(rate: StartRate | None | Unset, place: str = "start_rate") -> dict[str, int] | None | Unset:
    if not isinstance(rate, StartRate | Mapping | Unset | None):
        raise InvalidRequest(place, f"must be a StartRate, such as StartRate(10, per_ms=60_000), not {rate!r}")
    return asdict(rate) if isinstance(rate, StartRate) else rate
