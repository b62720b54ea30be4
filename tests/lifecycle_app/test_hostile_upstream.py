"""Many intents with a hostile upstream: at most one submit each, nothing revived, the books balance."""

import contextlib
import itertools
from collections import Counter
from functools import partial

import pytest

from lifecycle_app.states import AckResult, Decision, IntentState
from tasks_app.errors import OrbitError
from tests.lifecycle_app.site import Site, confirm, progress
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import rows_of

SUBMIT_WORDS = [
    "accept", "accept_200", "refuse", "error", "error_after_effect", "drop_before_effect",
    "drop_after_effect", "garbage", "not_json", "array", "accepted_202", "redirect", "cut", "not_http",
]  # fmt: skip
PREPARE_WORDS = ["refuse", "error", "drop", "garbage", "bad_size"]
SCRIPTS = [*itertools.product(["ok", "size:3"], SUBMIT_WORDS), *itertools.product(PREPARE_WORDS, ["accept"])]


@pytest.mark.slow
def test_at_most_one_submit_per_generation_whatever_the_upstream_does(site: Site):
    for gid, (prepare, submit) in enumerate(SCRIPTS, start=1):
        site.play.will("prepare", gid, prepare)
        site.play.will("submit", gid, submit)

    def attempt(first: int) -> None:
        for gid in [*range(first, len(SCRIPTS) + 1, 4)] * 2:  # again asks nobody, unless nothing was left behind
            with contextlib.suppress(OrbitError):
                site.create(gid)

    assert together([partial(attempt, first) for first in range(1, 5)]) == [None] * 4
    submits = Counter(e["operation_id"] for e in site.play.journal if e["step"] == "submit")
    assert max(submits.values()) == 1
    states = Counter(row.state for row in rows_of("orbit_operation_intent"))
    assert set(states) == {"SUBMITTED", "UNKNOWN"}

    node = site.connect()
    for row in rows_of("orbit_operation_intent"):
        if row.state == "UNKNOWN":
            found = site.reconcile(row.gid, Decision.LOOKUP).found
            assert found is (row.operation_id in site.play.effects(row.gid))
            site.reconcile(row.gid, Decision.SUBMITTED if found else Decision.NOT_SUBMITTED)
    while site.commands(node):
        continue
    for row in rows_of("orbit_operation_intent"):
        assert site.report(node, progress(row.gid, row.operation_id, 4)) is AckResult.APPLIED
        delete_id = site.delete(row.gid)
        assert site.report(node, confirm(row.gid, delete_id)) is AckResult.APPLIED
        assert site.report(node, progress(row.gid, row.operation_id, 1), revision=9) is AckResult.IGNORED
    assert {row.state for row in rows_of("orbit_operation_intent")} == {IntentState.DELETED.value}
    assert rows_of("orbit_lifecycle_task") == []
    effects = {done for all_done in site.play.submissions.values() for done in all_done}
    metered = [row.operation_id for row in rows_of("orbit_usage_entry")]
    assert len(metered) == len(set(metered))
    assert set(metered) <= effects
