"""Runs a Django project's tasks on an in-memory Orbit."""

from collections.abc import Callable
from functools import partial
from typing import Any

from orbit_sdk.client import in_memory
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.defining.payloads import read_payload, types_of
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.contrib.django.worker.admin_mail import UnknownTasks
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.contrib.django.worker.schedules import find_schedules
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.encoding.jsoncodec import decode, encode
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.testing.simulation.plans import ScheduleClock
from orbit_sdk.worker.handling.handlers import Handlers


def run_project(orbit: OrbitClient, run_pending: Callable[..., int], clock: ScheduleClock, *, limit: int | None) -> int:
    """Relay and run the project's tasks until no work is left or `limit` attempts have run. Return their number."""
    handlers = Handlers()
    project = ProjectTasks(next(iter(orbit_backends()), "default"))
    project.register(handlers)
    follow_ups = _watch_failures(orbit, project)
    clock.fire(orbit, partial(find_schedules, project, orbit.credentials.policy))
    relays = _relays(orbit)
    ran = 0
    while True:
        # An integration such as Celery's does here what its background job would do in a worker.
        for library in project.libraries:
            library.catch_up(orbit)
        relayed = _relay_batch(relays)
        ran_in_round = run_pending(handlers, limit=None if limit is None else limit - ran)
        ran += ran_in_round
        if not follow_ups.run_once() and not relayed and not ran_in_round:
            UnknownTasks(orbit).check()
            return ran


def relay_outbox(orbit: OrbitClient) -> None:
    if backends := orbit_backends():
        _watch_failures(orbit, ProjectTasks(next(iter(backends)), libraries=[]))
    relays = _relays(orbit)
    while _relay_batch(relays):
        pass


def arguments_of(task: compat.DjangoTask, payload: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    # The in-memory Orbit stores numbers as text, which encoding and decoding turns back into numbers.
    call = read_payload(decode(encode(payload)))
    if call is None:  # An erased payload has no arguments.
        return (), {}
    if not call.typed:
        return tuple(call.args), call.kwargs
    args, kwargs = types_of(task).readable_arguments(*wrapped_arguments(call.args, call.kwargs, call.typed))
    return tuple(args), dict(kwargs)


def _watch_failures(orbit: OrbitClient, project: ProjectTasks) -> FollowUps:
    follow_ups = FollowUps(orbit, project.backend.alias, project.names_with, project.apps, has_relay=True)
    follow_ups.failures.watch()
    return follow_ups


def _relays(orbit: OrbitClient) -> list[Relay]:
    """Return a relay for each alias in TASKS, and clear the note of unsent entries, which the caller will send."""
    in_memory.with_outbox_entries.discard(orbit)
    return [Relay(orbit, backend=alias) for alias in (None, *orbit_backends())]  # None is the main alias.


def _relay_batch(relays: list[Relay]) -> int:
    """Return a positive number if any relay did work or has more to erase."""
    work = 0
    for done in map(Relay.run_once, relays):
        work += done.seen - done.later + done.has_more_to_erase  # Rows that must be sent `later` are no progress.
    return work
