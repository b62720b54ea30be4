"""The short form of `inputs.py`. (The state machines run in the tests that hold them to their models.)"""

import random

import pytest

from tests.support.fixtures import migrated_database
from tests.system.faults.inputs import COUNTS, try_documents, try_frames, try_node

SHARE = 0.02


def test_a_document_is_taken_exactly_when_a_plain_reading_takes_it() -> None:
    seen, broken = try_documents(int(COUNTS["documents"] * SHARE), random.Random(1))
    assert broken == []
    assert min(seen["taken"], seen["refused"]) > 1_000


def test_frames_are_found_however_the_bytes_are_cut() -> None:
    seen, broken = try_frames(int(COUNTS["frames"] * SHARE), random.Random(1))
    assert broken == []
    assert min(seen["whole"], seen["refused"]) > 1_000


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_a_node_refuses_all_of_it_and_keeps_nothing() -> None:
    with migrated_database("inputs") as url:
        _, broken = try_node(url, SHARE, random.Random(1))
    assert broken == []
