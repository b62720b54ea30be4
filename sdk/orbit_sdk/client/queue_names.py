"""Makes credentials look up unknown queue names in Orbit, for code that resolves names outside a client's methods.

The methods of a client need none of this, because they look names up themselves (`queue_lookup.py`).

`QueueNames` maps names to IDs, and calls its `lookup` function for a name that it lacks.
"""

import time
from contextlib import suppress
from dataclasses import replace

from orbit_sdk.client.base import DEFAULT_TIMEOUT_SECONDS
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.repeating import RetryBackoff
from orbit_sdk.credentials import Credentials, LookupDenied, QueueNames
from orbit_sdk.errors import AlreadyExists, InvalidRequest, OrbitError, PermissionDenied


def with_queue_lookup(credentials: Credentials, *, timeout: float = DEFAULT_TIMEOUT_SECONDS) -> Credentials:
    """A copy of `credentials` that looks up unknown queue names in Orbit.

    The lookup needs `queues:read`, and uses the token that the credentials file has at that time.
    `timeout` is in seconds, for one request.
    """

    def lookup(name: str) -> dict[str, str]:
        with OrbitClient.from_credentials(credentials.read_again(), timeout=timeout) as client:
            ids_by_name = _visible_queues(client)
        if ids_by_name is None:
            raise LookupDenied(name)
        return ids_by_name

    return replace(credentials, queues=QueueNames(credentials.queues, lookup))


def make_missing_queues(client: OrbitClient) -> None:
    """Let `client` look up unknown queue names, and create missing queues if it has `queues:manage`."""

    def lookup(name: str) -> dict[str, str]:
        visible = _visible_queues(client)
        may_list = visible is not None
        ids_by_name = visible or {}
        if name not in ids_by_name:
            try:
                ids_by_name[name] = client.create_queue(name).queue_id
            except AlreadyExists as exists:  # It is not visible to this credential, or was just created.
                ids_by_name[name] = str(exists.detail("queue_id"))
            except PermissionDenied:
                # If the credential may list the queues, the name is simply unknown. Otherwise, it may well exist.
                if not may_list:
                    raise LookupDenied(name) from None
        return ids_by_name

    client.credentials = replace(client.credentials, queues=QueueNames(client.credentials.queues, lookup))


def look_up_queue(client: OrbitClient, name: str, *, seconds: float) -> None:
    """Look up and cache a queue's ID ahead of a submit. Retries for `seconds` while Orbit does not respond."""
    backoff = RetryBackoff(seconds)
    while True:
        try:
            with suppress(InvalidRequest):  # The submit reports an unknown name, with the field that has it.
                client.credentials.queue_id(name)  # This makes the request if the name is not cached.
            return
        except OrbitError as error:
            time.sleep(backoff.delay_after(error))  # It raises `error` if the outcome is known or the time is up.


def look_up_again(client: OrbitClient, name: str) -> bool:
    """Look up a queue that Orbit has reported as deleted, and return whether it exists again under its cached ID.

    A queue that is created again under the same name gets its old ID. After `make_missing_queues(client)`, the lookup
    creates the queue again if the credential may do so.
    """
    cached_ids = client.credentials.queues
    if not isinstance(cached_ids, QueueNames) or name not in cached_ids:
        return False
    try:
        return cached_ids.lookup(name).get(name) == cached_ids[name]
    except LookupDenied:
        return False


def _visible_queues(client: OrbitClient) -> dict[str, str] | None:
    """Return the IDs of the queues by name, or None if the credential lacks `queues:read`."""
    try:
        return {queue.name: queue.queue_id for queue in client.list_queues(page_size=200)}
    except PermissionDenied:
        return None
