"""Makes `ctx.publish()`, which submits a child task, part of atomic work.

The children are stored in the completion record, and submitted after the commit.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.contrib.django.outbox.entries import decode_request, encode_request
from orbit_sdk.encoding.wire import check_key
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.tasks import Accepted, SubmitTask
from orbit_sdk.tasks.submission_rules import check_request
from orbit_sdk.worker.handling.atomic import Publication
from orbit_sdk.worker.workflows.children import Parent


@dataclass(frozen=True)
class Published:
    """An `on_commit` callback that only carries a child, so that Django drops it when its savepoint is rolled back."""

    key: str
    request: str

    def __call__(self) -> None:
        """Do nothing. `Callbacks` takes this object from the connection before the commit."""


@contextmanager
def deferring_children(parent: Parent, connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Make `ctx.publish()` record its child on `connection` during the block, instead of submitting it."""
    is_open = True

    def defer(key: str, child: SubmitTask) -> Accepted | None:
        if not is_open:  # The caller is a thread that has outlived the work.
            return None
        # These checks raise while an error can still roll the work back.
        publisher = parent._require_publisher()
        check_key(key)
        check_request(child, lambda: publisher.policy)
        request = encode_request(child)
        queue_id = publisher.queue_id(child.queue)
        connection.on_commit(Published(key, request))
        return Publication(key, child).promise(queue_id)

    try:
        with attempt_scope.entered(attempt_scope.current()._replace(defer_child=defer)):
            yield
    finally:
        is_open = False


def encode_children(published: Iterable[Published]) -> str | None:
    pairs = [[one.key, one.request] for one in published]
    return json.dumps(pairs) if pairs else None


def decode_children(column: str) -> list[Publication]:
    return [Publication(key, decode_request(request)) for key, request in json.loads(column)]
