"""Recorded steps, errors and pickles name exception classes by paths that every release must understand."""

import pickle
import sys

import pytest

from orbit_sdk import errors, worker
from orbit_sdk.worker.handling.large_flows import FlowTooLarge
from orbit_sdk.worker.workflows.exception_records import rebuilt, record_of
from orbit_sdk.worker.workflows.full_errors import as_api_error


def full(code):
    return as_api_error(errors.BatchItemError(code=code, message="full", details={}, retry_after_ms=None))


@pytest.mark.parametrize(
    ("path", "error"),
    [
        ("orbit_sdk.worker.handling.full_errors.QueueFull", full("QUEUE_FULL")),
        ("orbit_sdk.worker.handling.full_errors.ApplicationFull", full("APPLICATION_FULL")),
        ("orbit_sdk.worker.handling.large_flows.FlowTooLarge", FlowTooLarge("flow", "too many parts")),
        ("orbit_sdk.worker.outcomes.Fail", worker.Fail("DECLINED", "the card was declined")),
    ],
)
def test_an_exception_is_stored_and_found_under_its_released_path(path, error):
    module, _, name = path.rpartition(".")

    record = record_of(error)

    assert record["classes"][0] == path
    assert getattr(sys.modules[module], name) is type(error)
    assert isinstance(rebuilt(record, "step"), type(error))
    assert type(pickle.loads(pickle.dumps(error))) is type(error)
