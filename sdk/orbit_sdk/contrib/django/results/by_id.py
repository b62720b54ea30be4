"""Looks up a result by its id, and waits for it.

A reference and a task ID have the same form, so the outbox is searched first.
"""

from orbit_sdk.contract.limits import NO_SUCH_TASK
from orbit_sdk.contrib.django.compat import TaskResultDoesNotExist
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.result import OrbitTaskResult
from orbit_sdk.contrib.django.sharing.destinations import MAIN, SendsToOrbit, alias_in, destination_of
from orbit_sdk.encoding.names import is_id
from orbit_sdk.errors import ApiError, ConfigError
lazy from orbit_sdk.contrib.django.models import OutboxEntry
lazy from orbit_sdk.contrib.django.outbox import entries


def read_result(backend: SendsToOrbit, result_id: str) -> OrbitTaskResult:
    entry = outbox_entry(backend, result_id)
    if entry is not None:
        return building.result_of_entry(backend, result_id, entry)
    try:
        return building.result_of_row(backend, result_id, building.get_task(backend, result_id, result_id))
    except ConfigError as error:
        if not backend.uses_outbox:
            raise
        # A web process without credentials knows only the results in the outbox.
        raise TaskResultDoesNotExist(f"{result_id}: {NO_SUCH_TASK}") from error


def outbox_entry(backend: SendsToOrbit, result_id: object) -> OutboxEntry | None:
    """Return the entry, or None if only Orbit can know the id.

    Raises TaskResultDoesNotExist for an entry of another backend or tenant.
    """
    if not isinstance(result_id, str) or not is_id(result_id):
        raise TaskResultDoesNotExist(result_id)
    if "CLIENT" in backend.options:  # Tests that pass a client may forbid database queries.
        return None
    entry = building.visible_entry(backend, result_id)
    if entry is None:
        return None
    # Every backend accepts MAIN, because entries that are older than the column `destination` all have that value.
    own_aliases = (MAIN, alias_in(destination_of(backend.alias)))
    if alias_in(entry.destination) not in own_aliases:
        raise TaskResultDoesNotExist(f"{result_id} belongs to TASKS[{entry.destination!r}]")
    return entry


def wait_for_result(backend: SendsToOrbit, result_id: str, timeout: float | None) -> OrbitTaskResult:
    entry = outbox_entry(backend, result_id)
    if entry is None:
        read_result(backend, result_id)  # raises TaskResultDoesNotExist
        return building.result_of_row(backend, result_id, backend.reader.wait(result_id, timeout))
    if entry.state == "SENT":
        return building.result_of_row(backend, result_id, backend.reader.wait(entry.task_id, timeout), entry)
    _wait_through_outbox(backend, result_id, timeout)
    return read_result(backend, result_id)  # The entry has changed.


def _wait_through_outbox(backend: SendsToOrbit, result_id: str, timeout: float | None) -> None:

    try:
        task_id, seconds_left = entries.wait_until_sent(result_id, timeout=timeout)
    except ApiError:
        # If a newer debounced call replaced the entry, the result has finished, which is no error for a wait.
        if entries.superseded_by(result_id):
            return
        raise
    with entries.reporting_whole_timeout(timeout):
        backend.reader.wait(task_id, seconds_left)
