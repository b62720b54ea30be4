"""Submits the children of atomic work after its commit. Any attempt or inquiry that finds its record can do that."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import NamedTuple

from orbit_sdk.contract.tags import TAGS_MAX
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import Exhausted, FailedPrecondition, IdempotencyConflict, OrbitError, PermissionDenied
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask
from orbit_sdk.worker.outcomes import Unknown
from orbit_sdk.worker.workflows.children import Parent


class Publication(NamedTuple):
    key: str
    child: SubmitTask

    def promise(self, queue_id: str) -> Accepted:
        """Return what `publish` returns before the commit. Orbit accepts the key's reference as the child's ID."""
        receipt = Receipt(reference_of(self.key), queue_id, "1", datetime.now(UTC), deduplicated=False)
        return Accepted(receipt, task=None, request_id="")


class ChildrenDelayed(Exception):
    """The work has committed, but Orbit cannot be reached or has no room for its children."""


def submit_children(parent: Parent, publications: Iterable[Publication]) -> None:
    """Raises ChildrenDelayed, or Unknown if Orbit refuses a child.

    A failure would say that the work has had no effect, and a success would drop the child. Each inquiry about an
    UNKNOWN task submits the child again.
    """
    for key, child in publications:
        try:
            _submit(parent, key, child)
        except IdempotencyConflict:  # An earlier submission had another parent or none, so it counts as different.
            parent.log.info("the child with the key %r exists already", key)
        except OrbitError as error:
            problem = f"the work is committed, but Orbit has not accepted its child {child.handler}: {error}"
            if error.outcome_unknown or isinstance(error, Exhausted):
                raise ChildrenDelayed(problem) from error
            raise Unknown(problem, code="CHILD_REFUSED") from error


def _submit(parent: Parent, key: str, child: SubmitTask) -> None:
    publisher = parent._require_publisher()
    try:
        publisher.publish(
            key, replace(child, parent_task_id=parent.task.task_id, parent_fencing_token=parent.fencing_token)
        )
    except FailedPrecondition:  # The task has ended or started again, so this token adds no children.
        publisher.publish(key, _without_parent(parent, child))


def _without_parent(parent: Parent, child: SubmitTask) -> SubmitTask:
    fairness_key = child.fairness_key
    if fairness_key is None:
        with suppress(PermissionDenied):  # Offers lack the key, and a worker need not have `tasks:read`.
            fairness_key = parent._require_publisher().client.get_task(parent.task.task_id).fairness_key
    tags = tuple(dict.fromkeys([*child.tags, *parent.task.tags]))
    return replace(
        child,
        parent_task_id=None,
        parent_fencing_token=None,
        priority=parent.task.priority if child.priority is None else child.priority,
        fairness_key=fairness_key,
        sensitive=child.sensitive or parent.task.sensitive,
        tags=tags[:TAGS_MAX],
    )
