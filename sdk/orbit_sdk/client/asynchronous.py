"""The async client, which runs the methods of the blocking one on an async transport.

`_drive` runs a script, and `_items` follows the pages of a list. For the endless feed of events,
`_items_through_outages` polls, `_pushed_items` reads a WebSocket, and `_from_now` starts at the time of the call.
"""

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, Self, TypeVar

from orbit_sdk.client import subscriptions
from orbit_sdk.client.answers import Page
from orbit_sdk.client.base import TOKEN_REFUSALS, BaseClient
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.discovered import Nodes
from orbit_sdk.client.driven import adrive
from orbit_sdk.client.repeating import Script, until_answered
from orbit_sdk.client.restarts import RestartRetries
from orbit_sdk.client.subscriptions import Pushed, Subscription
from orbit_sdk.client.transport import AsyncHttpTransport, AsyncTransport
from orbit_sdk.encoding.wire import Call, Request
from orbit_sdk.errors import OrbitError

T = TypeVar("T")
# Jedi, which many editors use for completion, does not understand ParamSpec. The wrappers below have no annotations, so
# that it follows the code to the blocking method's parameters instead.
type Method[**P, T] = Callable[Concatenate[Any, P], T]


def _awaitable[**P, T](method: Method[P, T]) -> Method[P, Coroutine[Any, Any, T]]:
    @wraps(method)
    async def coroutine(*args, **kwargs):  # type: ignore[no-untyped-def]  # for Jedi too
        return await method(*args, **kwargs)  # type: ignore[misc]  # it returns the coroutine of `call` or `_drive`

    return coroutine


def _iterable[**P, T](method: Method[P, Iterator[T]]) -> Method[P, AsyncIterator[T]]:
    @wraps(method)
    def iterator(*args, **kwargs):  # type: ignore[no-untyped-def]  # for Jedi too
        items: Any = method(*args, **kwargs)  # an async generator, or a coroutine that first looks up a queue
        return _items_after(items) if inspect.iscoroutine(items) else items

    return iterator


async def _items_after[T](lookup: Coroutine[Any, Any, AsyncIterator[T]]) -> AsyncIterator[T]:
    async for item in await lookup:
        yield item


class AsyncOrbitClient(BaseClient[AsyncTransport]):
    """`OrbitClient` for coroutines: it has the same methods, which you await.

    It belongs to one event loop. Close it, or use it in an `async with` block.
    """

    _http_transport = AsyncHttpTransport

    def _transport_to(self, nodes: Nodes) -> AsyncTransport:
        return nodes.async_transport()

    async def close(self) -> None:
        self._times_closed += 1
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def call(self, call: Call[T]) -> T:
        """Send one prepared call and verify the response. A safe call is retried if a restart interrupts it."""
        retries = RestartRetries(call, self.credentials.url, self.timeout, self._close_detector())
        while True:
            try:
                value = await self._send_with_current_token(call)
            except OrbitError as error:
                # `delay_after` raises `error` if it is final.
                await asyncio.sleep(retries.delay_after(error))
                if retries.was_closed():
                    raise
            else:
                retries.record_answer()
                return value

    async def _send_with_current_token(self, call: Call[T]) -> T:
        outgoing = self._rotation.begin(call.request)
        try:
            return await self._send(call, outgoing.request)
        except TOKEN_REFUSALS:
            retry = self._with_new_token(outgoing)
            if retry is None:
                raise
        return await self._send(call, retry)

    async def _send(self, call: Call[T], request: Request) -> T:
        response = await self._transport.send(request, timeout=min(self.timeout, call.seconds_max))
        return call.read(response, self._numbers)

    async def _drive(self, script: Script[T]) -> T:
        return await adrive(script, lambda step: self.call(step) if isinstance(step, Call) else asyncio.sleep(step))

    async def _drive_then(self, script: Script[None], method: Callable[[], Any]) -> Any:
        await self._drive(script)
        result = method()
        return await result if inspect.iscoroutine(result) else result

    async def _items(self, call: Call[Page[T]] | None) -> AsyncIterator[T]:
        while call is not None:
            page = await self.call(call)
            for item in page.items:
                yield item
            call = page.next_call

    async def _items_through_outages(self, call: Call[Page[T]] | None) -> AsyncIterator[T]:
        was_closed = self._close_detector()
        while call is not None:
            page = await self._drive(until_answered(call, was_closed))
            for item in page.items:
                yield item
            call = page.next_call

    def _from_now(
        self, items_after: Callable[[str], AsyncIterator[T]], *, with_operations: bool = False
    ) -> AsyncIterator[T]:
        # `with_operations` only makes the blocking client start from a time, which this one always does.
        called_at = time.monotonic()

        async def items() -> AsyncIterator[T]:
            page = await self._drive(subscriptions.read_now(self._close_detector()))
            async for item in items_after(subscriptions.time_before(page, time.monotonic() - called_at)):
                yield item

        return items()

    async def _pushed_items(self, subscription: Subscription) -> AsyncIterator[Pushed]:
        while True:
            try:
                # Unlike the WebSocket handshake, this request finds a running server and picks up a rotated token.
                await self.call(subscription.probe())
                async for frame in self._frames(subscription):
                    if item := subscription.take(frame):
                        yield item
            except OrbitError as error:
                await asyncio.sleep(subscription.delay_after(error))

    def _frames(self, subscription: Subscription) -> AsyncIterator[str | bytes]:
        return subscriptions.async_frames(self._socket_credentials(), subscription, self.timeout)

    submit_task = _awaitable(OrbitClient.submit_task)
    submit_task_until_known = _awaitable(OrbitClient.submit_task_until_known)
    submit_tasks = _awaitable(OrbitClient.submit_tasks)
    get_task = _awaitable(OrbitClient.get_task)
    wait_task = _awaitable(OrbitClient.wait_task)
    list_tasks = _iterable(OrbitClient.list_tasks)
    list_halted_sequences = _iterable(OrbitClient.list_halted_sequences)
    cancel_task = _awaitable(OrbitClient.cancel_task)
    cancel_task_tree = _awaitable(OrbitClient.cancel_task_tree)
    reconcile_task = _awaitable(OrbitClient.reconcile_task)
    list_unknown_tasks = _iterable(OrbitClient.list_unknown_tasks)
    reconcile_tasks = _awaitable(OrbitClient.reconcile_tasks)
    cancel_tasks = _awaitable(OrbitClient.cancel_tasks)
    run_task_now = _awaitable(OrbitClient.run_task_now)
    run_tasks_now = _awaitable(OrbitClient.run_tasks_now)
    signal_task = _awaitable(OrbitClient.signal_task)
    dismiss_task = _awaitable(OrbitClient.dismiss_task)
    replay_task = _awaitable(OrbitClient.replay_task)
    replay_tasks = _awaitable(OrbitClient.replay_tasks)

    task_events = _iterable(OrbitClient.task_events)
    task_steps = _awaitable(OrbitClient.task_steps)
    task_child_counts = _awaitable(OrbitClient.task_child_counts)
    task_attempts = _iterable(OrbitClient.task_attempts)
    task_logs = _awaitable(OrbitClient.task_logs)
    events = _awaitable(OrbitClient.events)
    follow_events = _iterable(OrbitClient.follow_events)
    subscribe_events = _iterable(OrbitClient.subscribe_events)

    create_queue = _awaitable(OrbitClient.create_queue)
    list_queues = _iterable(OrbitClient.list_queues)
    list_workers = _iterable(OrbitClient.list_workers)
    drain_worker = _awaitable(OrbitClient.drain_worker)
    get_queue = _awaitable(OrbitClient.get_queue)
    update_queue = _awaitable(OrbitClient.update_queue)
    pause_queue = _awaitable(OrbitClient.pause_queue)
    resume_queue = _awaitable(OrbitClient.resume_queue)
    lift_hold = _awaitable(OrbitClient.lift_hold)
    delete_queue = _awaitable(OrbitClient.delete_queue)
    queue_stats = _awaitable(OrbitClient.queue_stats)
    set_queue_key = _awaitable(OrbitClient.set_queue_key)
    list_queue_keys = _iterable(OrbitClient.list_queue_keys)

    create_plan = _awaitable(OrbitClient.create_plan)
    sync_plans = _awaitable(OrbitClient.sync_plans)
    list_plans = _iterable(OrbitClient.list_plans)
    get_plan = _awaitable(OrbitClient.get_plan)
    create_plan_version = _awaitable(OrbitClient.create_plan_version)
    list_plan_versions = _iterable(OrbitClient.list_plan_versions)
    list_plan_firings = _iterable(OrbitClient.list_plan_firings)
    activate_plan = _awaitable(OrbitClient.activate_plan)
    pause_plan = _awaitable(OrbitClient.pause_plan)
    resume_plan = _awaitable(OrbitClient.resume_plan)
    delete_plan = _awaitable(OrbitClient.delete_plan)
    trigger_plan = _awaitable(OrbitClient.trigger_plan)

    create_operation = _awaitable(OrbitClient.create_operation)
    list_operations = _iterable(OrbitClient.list_operations)
    get_operation = _awaitable(OrbitClient.get_operation)
    delete_operation = _awaitable(OrbitClient.delete_operation)
    add_favorite = _awaitable(OrbitClient.add_favorite)
    remove_favorite = _awaitable(OrbitClient.remove_favorite)
    reconcile_operation = _awaitable(OrbitClient.reconcile_operation)
