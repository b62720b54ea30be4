"""Lets `Credentials.queue_id(name)` ask Orbit for the ID of a queue that the credentials do not list.

A client's methods look such a name up themselves (`queue_lookup.py`). But Apps, the Django integration, workers and the
command line also call `queue_id` directly, and some of them must create missing queues. Such code first installs a
*lookup function* in the credentials, with `with_queue_lookup` or `make_missing_queues`.
"""

import time
from contextlib import suppress
from dataclasses import replace

from orbit_sdk.client.base import DEFAULT_TIMEOUT_SECONDS
from orbit_sdk.client.repeating import RetryBackoff
from orbit_sdk.credentials import Credentials, LookupDenied, QueueNames
from orbit_sdk.errors import AlreadyExists, InvalidRequest, OrbitError, PermissionDenied
lazy from orbit_sdk.client.blocking import OrbitClient


def with_queue_lookup(credentials: Credentials, *, timeout: float = DEFAULT_TIMEOUT_SECONDS) -> Credentials:
    """The lookup needs `queues:read`, and uses the token that the credentials file has at that time."""

    def lookup(name: str) -> dict[str, str]:
        with OrbitClient.from_credentials(credentials.read_again(), timeout=timeout) as client:
            ids_by_name = _visible_queues(client)
        if ids_by_name is None:
            raise LookupDenied(name)
        return ids_by_name

    return replace(credentials, queues=QueueNames(credentials.queues, lookup))


def make_missing_queues(client: OrbitClient) -> None:
    """Install a lookup function that also creates a missing queue, if the credential has `queues:manage`."""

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
                # If the credential could not list the queues either, the queue may exist, so the error must differ.
                if not may_list:
                    raise LookupDenied(name) from None
        return ids_by_name

    client.credentials = replace(client.credentials, queues=QueueNames(client.credentials.queues, lookup))


def look_up_queue(client: OrbitClient, name: str, *, seconds: float) -> None:
    """Look up and cache a queue's ID ahead of a submit. Retries for `seconds` while Orbit does not respond."""
    backoff = RetryBackoff(seconds)
    while True:
        try:
            # An unknown name is ignored here. The submit raises the error again, and can name the request's field.
            with suppress(InvalidRequest):
                client.credentials.queue_id(name)
            return
        except OrbitError as error:
            # `delay_after` raises `error` after a definite refusal, or if the time is up.
            time.sleep(backoff.delay_after(error))


def look_up_again(client: OrbitClient, name: str) -> bool:
    """Return whether a queue that Orbit has reported as deleted exists again under its cached ID, by a new lookup.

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
    """Return None if the credential lacks `queues:read`."""
    try:
        return {queue.name: queue.queue_id for queue in client.list_queues(page_size=200)}
    except PermissionDenied:
        return None
