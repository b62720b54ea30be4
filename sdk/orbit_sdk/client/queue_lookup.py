"""Lets the methods of both clients accept the name of a queue that the credentials do not list."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, cast

from orbit_sdk.client.repeating import RetryBackoff, Script, until_known
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.credentials import UnknownQueue
from orbit_sdk.encoding.wire import Call
from orbit_sdk.errors import InvalidRequest, PermissionDenied
lazy from orbit_sdk.client.answers import Page, page
lazy from orbit_sdk.client.base import BaseClient
lazy from orbit_sdk.models.queues import Queue


def looks_up_queues[F: Callable[..., Any]](method: F) -> F:
    """Decorate a client method: if it meets an unknown queue name, list the queues and call it once more.

    The method must resolve its queue names before it sends anything.
    """

    @wraps(method)
    def with_lookup(self, *args, **kwargs):  # type: ignore[no-untyped-def]  # Jedi then finds the method's parameters
        try:
            return method(self, *args, **kwargs)
        except UnknownQueue as unknown:
            lookup = fetch_queue_names(self, unknown)
        repeat_method = partial(method, self, *args, **kwargs)
        return self._drive_then(lookup, lambda: after_lookup(repeat_method))

    return cast(F, with_lookup)


def fetch_queue_names(
    client: BaseClient[Any], unknown: UnknownQueue, retries: RetryBackoff | None = None
) -> Script[None]:
    """Add the names of all visible queues to the client's credentials. Raises InvalidRequest without `queues:read`."""
    call: Call[Page[Queue]] | None = page("/v1/queues", Queue, PAGE_LIMIT_MAX)
    while call is not None:
        try:
            script = _once(call) if retries is None else until_known(call, retries.seconds_left)
            queue_page: Page[Queue] = yield from script
        except PermissionDenied as denied:
            raise client.credentials.lookup_denied(unknown.queue, place=unknown.field) from denied
        client.credentials = client.credentials.with_queues({queue.name: queue.queue_id for queue in queue_page.items})
        call = queue_page.next_call


def after_lookup[T](function: Callable[[], T]) -> T:
    """Call the function after a lookup. An unknown name then causes no further lookup."""
    try:
        return function()
    except UnknownQueue as unknown:
        raise InvalidRequest(unknown.field, unknown.reason) from None


def _once[T](call: Call[T]) -> Script[T]:
    value: T = yield call
    return value
