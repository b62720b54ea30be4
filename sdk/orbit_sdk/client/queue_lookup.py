"""Lets the methods of both clients accept the name of a queue that the credentials do not list.

A `Script` is a generator that yields the calls to send, so that either client can run it.
"""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, TypeVar, cast

from orbit_sdk.client.answers import Page, page
from orbit_sdk.client.base import BaseClient
from orbit_sdk.client.repeating import RetryBackoff, Script, until_known
from orbit_sdk.credentials import UnknownQueue
from orbit_sdk.encoding.wire import Call
from orbit_sdk.errors import InvalidRequest, PermissionDenied
from orbit_sdk.limits import PAGE_LIMIT_MAX
from orbit_sdk.models.queues import Queue

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def looks_up_queues(method: F) -> F:
    """Decorate a client method: if it meets an unknown queue name, list the queues and call it once more.

    The method must resolve its queue names before it sends anything.
    """

    @wraps(method)
    def with_lookup(self, *args, **kwargs):  # type: ignore[no-untyped-def]  # Jedi then finds the method's parameters
        try:
            return method(self, *args, **kwargs)
        except UnknownQueue as unknown:
            lookup = fetch_queue_names(self, unknown)
        # `lookup` has not started yet. The client runs it and then calls the method again, blocking or async.
        return self._drive_then(lookup, partial(after_lookup, partial(method, self, *args, **kwargs)))

    return cast(F, with_lookup)


def fetch_queue_names(
    client: BaseClient[Any], unknown: UnknownQueue, retries: RetryBackoff | None = None
) -> Script[None]:
    """Add the names of all visible queues to the client's credentials. Raises InvalidRequest without `queues:read`."""
    call: Call[Page[Queue]] | None = page("/v1/queues", Queue, PAGE_LIMIT_MAX)
    while call is not None:
        try:
            # `until_known` repeats the call while its outcome is unknown, for the given number of seconds.
            script = _once(call) if retries is None else until_known(call, retries.seconds_left)
            found: Page[Queue] = yield from script
        except PermissionDenied as denied:
            raise client.credentials.lookup_denied(unknown.queue, place=unknown.field) from denied
        client.credentials = client.credentials.with_queues({queue.name: queue.queue_id for queue in found.items})
        call = found.next_call


def after_lookup(function: Callable[[], T]) -> T:
    """Call the function, and report a name that is still unknown as a plain InvalidRequest."""
    try:
        return function()
    except UnknownQueue as unknown:
        raise InvalidRequest(unknown.field, unknown.reason) from None


def _once(call: Call[T]) -> Script[T]:
    """Send the call without the retries of `until_known`."""
    value: T = yield call
    return value
