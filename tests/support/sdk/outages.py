"""Interrupts a job that reads one task after another."""

import itertools
from unittest import mock

from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.errors import api_error


def outage_after_reads(module, count):
    """Within the block, `module` can read `count` tasks. Then Orbit is unavailable."""
    reads = itertools.count()

    def read(client, task_id):
        if next(reads) >= count:
            raise api_error(code="UNAVAILABLE", status=503, message="the database is unavailable")
        return task_with_payload(client, task_id)

    return mock.patch.object(module, "task_with_payload", read)
