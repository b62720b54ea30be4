"""The stored formats of steps. Workers of other releases read and write these literal values."""

from datetime import UTC, datetime

import pytest

from orbit_sdk.contract import record_names
from orbit_sdk.contract.gathers import GatherPart, part_name
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.child_matching import Fingerprint
from orbit_sdk.worker.workflows.exception_records import record_of
from orbit_sdk.worker.workflows.publishing import ChildOutcome
from orbit_sdk.worker.workflows.step_codec import GatherRecord, WrongFormat

MIDNIGHT = datetime(2027, 1, 1, tzinfo=UTC)
PARENT = "0123456789abcdef0123456789abcdef"
CHILDREN = ["0" * 32, "f" * 32, "1" * 32]
PACKED = "AAAAAAAAAAAAAAAAAAAAAP////////////////////8RERERERERERERERERERER"


def test_a_deadline_is_written_in_the_form_that_every_release_recognizes() -> None:
    assert step_codec.encode_deadline(MIDNIGHT) == {"until": "2027-01-01T00:00:00.000000Z"}


@pytest.mark.parametrize(
    "text", ["2027-01-01T00:00:00Z", "2027-01-01T00:00:00.000000-00:00", "2026-12-31T23:59:00.000000-00:01"]
)
def test_the_deadlines_of_every_release_are_read(text: str) -> None:
    assert step_codec.decode_deadline({"until": text}) == MIDNIGHT


@pytest.mark.parametrize("decode", [step_codec.decode_deadline, GatherRecord.decode])
@pytest.mark.parametrize(
    "value", [None, {"until": "soon"}, {"until": "2027-01-01T00:00:00Z", "more": 1}, {"parent": PARENT}]
)
def test_other_values_are_refused(decode, value: object) -> None:
    with pytest.raises(WrongFormat):
        decode(value)


@pytest.mark.parametrize(("fingerprint", "parent"), [(str(Fingerprint("a", "b")), f"{PARENT} a b 0 0"), ("", PARENT)])
def test_the_fingerprint_of_a_gather_follows_its_parent(fingerprint: str, parent: str) -> None:
    record, stored = GatherRecord(PARENT, fingerprint, CHILDREN), {"parent": parent, "children": PACKED}
    assert record.encode() == stored
    assert GatherRecord.decode(stored) == record
    assert step_codec.is_gather_without_fingerprint(stored) == (not fingerprint)


def test_a_part_stores_positions_as_ranges() -> None:
    part = GatherPart(PARENT, "a", dict(zip([0, 1, 5], CHILDREN, strict=True)))
    stored = {"task": PARENT, "order": "a", "positions": [[0, 2], [5, 6]], "ids": PACKED}
    assert part.encode() == stored
    assert GatherPart.decode(stored) == part


def test_an_outcome_stores_all_of_its_members() -> None:
    outcome = ChildOutcome(CHILDREN[0], "SUCCEEDED", 7)
    stored = {"task_id": CHILDREN[0], "state": "SUCCEEDED", "result": 7, "error": None}
    assert step_codec.encode_outcome(outcome) == stored
    assert step_codec.decode_outcome(stored) == outcome


def test_an_exception_is_stored_with_its_step() -> None:
    exception = {
        "classes": ["builtins.ValueError", "builtins.Exception"],
        "message": "no",
        "args": ["no"],
        "attributes": {},
        "objects": {},
        "members": [],
        "is_complete": True,
        "is_dynamic": False,
    }
    stored = {"step": "pay", "exception": exception}
    assert step_codec.encode_exception("pay", record_of(ValueError("no"))) == stored
    assert step_codec.decode_exception(stored) == exception


@pytest.mark.parametrize(
    ("value", "is_wait", "needs_marker"),
    [
        ({"until": "2027-01-01T00:00:00.000000Z"}, True, True),
        ({"until": "2027-01-01T00:00:00.000000-00:01"}, True, True),
        ({"until": "2027-01-01T00:00:00Z"}, False, True),
        ({"parent": PARENT, "children": PACKED}, True, True),
        ({"parent": "Ann", "children": 2}, False, False),
        (["until"], False, False),
    ],
)
def test_a_result_that_looks_like_a_wait_needs_a_marker(value: object, is_wait: bool, needs_marker: bool) -> None:
    assert step_codec.is_wait_record(value) == is_wait
    assert step_codec.needs_result_marker(value) == needs_marker


def test_records_keep_their_names() -> None:
    assert record_names.result_marker_name("pay") == "result of step 57930e29493528db"
    assert record_names.signal_name("pay") == "signal:pay"
    assert record_names.timeout_name("pay") == "pay:over"
    assert record_names.gather_name(2) == "gather 2"
    assert record_names.gather_name(2, "pay") == "gather 2 in step 57930e29493528db"
    assert part_name("pay", 2) == "part 2 of gather 57930e29493528db"
    assert record_names.outcomes_name("pay") == "pay:ended"
    assert record_names.branch_gather_name(1, "c" * 16, "pay") == f"gather 1 of {'c' * 16} in step 57930e29493528db"
    assert record_names.exception_name("pay", 2) == "exception 2 of step 57930e29493528db"
    assert record_names.release_name("exception 2 of step 5793") == "exception 2 of step 5793:released"
