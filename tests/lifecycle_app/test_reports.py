"""What one entry of a report does, row by row of the table in docs/lifecycle/node-protocol.md."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lifecycle_app.domain.reporting import DeleteAnswer, IgnoredBecause, Move, decide
from lifecycle_app.models import LifecycleTask, OperationIntent
from lifecycle_app.node_protocol.messages import ReportedTask
from lifecycle_app.states import NOT_CERTAIN, DisplayStatus, IntentState, NodeStatus

S = IntentState
B = IgnoredBecause
OPERATION_ID, OTHER_ID, DELETE_ID = "a" * 32, "b" * 32, "d" * 32
NODE, OTHER_NODE = "1" * 32, "2" * 32


def intent(state=S.SUBMITTED, *, last_revision=3, legacy=False) -> OperationIntent:
    return OperationIntent(
        state=state.value,
        operation_id=OPERATION_ID,
        delete_operation_id=DELETE_ID if state in (S.DELETE_PENDING, S.DELETED) else None,
        last_revision=last_revision,
        legacy=legacy,
    )


def task(status=DisplayStatus.SUBMITTED, *, progress=10, storage_node_id=NODE) -> LifecycleTask:
    return LifecycleTask(status=status.value, progress=progress, storage_node_id=storage_node_id)


def entry(**members) -> ReportedTask:
    return ReportedTask(**({"gid": 5, "status": NodeStatus.DOWNLOADING, "operation_id": OPERATION_ID} | members))


def deleted(operation_id=OPERATION_ID, **members) -> ReportedTask:
    return entry(status=None, deleted=True, operation_id=operation_id, **members)


def decided(known, said, *, row=..., revision=4, node=NODE, adoptable=True):
    return decide(known, task() if row is ... else row, said, revision, node, adoptable=adoptable)


DELETING, D = intent(S.DELETE_PENDING), DisplayStatus

# What is known, what is said, and what comes of it; the words are those of the published rules.
ROWS = {
    "an unknown gid is ignored but acknowledged": (None, entry(), {"row": None}, B.UNKNOWN_GID),
    "a task that awaits deletion drops its reports": (DELETING, entry(), {}, B.DELETE_PENDING),
    "progress of another generation while a delete waits": (
        DELETING, entry(operation_id=OTHER_ID), {}, B.DELETE_PENDING
    ),
    "progress without an id while a delete waits": (DELETING, entry(operation_id=None), {}, B.DELETE_PENDING),
    "progress under the delete's own id is no confirmation": (
        DELETING, entry(operation_id=DELETE_ID), {}, B.DELETE_PENDING
    ),
    "another deletion's ID does not complete the deletion": (DELETING, deleted(OTHER_ID), {}, B.DELETE_PENDING),
    "a confirmation of the generation": (DELETING, deleted(), {}, B.DELETE_PENDING),
    "a confirmation without an id": (DELETING, deleted(None), {}, B.DELETE_PENDING),
    "the confirmation ends the delete whatever the revision": (
        intent(S.DELETE_PENDING, last_revision=99), deleted(DELETE_ID), {"revision": 1}, DeleteAnswer.CONFIRMED
    ),
    "a confirmation from a node that was not told": (
        DELETING, deleted(DELETE_ID), {"node": OTHER_NODE}, B.OTHER_STORAGE_NODE
    ),
    "a failure keeps the row": (
        DELETING, entry(status=None, error="read-only", operation_id=DELETE_ID), {},
        DeleteAnswer.FAILED,
    ),
    "confirmation and failure at once are a failure": (
        DELETING, deleted(DELETE_ID, error="half"), {}, DeleteAnswer.FAILED
    ),
    "files that a node lost take no row with them": (intent(), deleted(), {}, B.NOT_DELETING),
    "an entry that says nothing": (intent(), entry(status=None), {}, B.NOTHING_SAID),
    "a v2 generation refuses a report without operationId": (intent(), entry(operation_id=None), {}, B.NO_OPERATION_ID),
    "an old node may keep reporting without operationId": (
        intent(legacy=True), entry(operation_id=None, progress=20), {}, Move(D.DOWNLOADING, 20, 4)
    ),
    "an old node that counts no revisions": (
        intent(legacy=True), entry(operation_id=None), {"revision": None}, Move(D.DOWNLOADING, 10, 3)
    ),
    "status, progress and revision move": (
        intent(), entry(status=NodeStatus.COMPRESSING, progress=80), {}, Move(D.COMPRESSING, 80, 4)
    ),
    "progress alone keeps the status": (intent(), entry(status=None, progress=55), {}, Move(D.SUBMITTED, 55, 4)),
    "status alone keeps the progress": (intent(), entry(), {}, Move(D.DOWNLOADING, 10, 4)),
    "complete without progress is complete": (
        intent(), entry(status=NodeStatus.COMPLETE), {}, Move(D.COMPLETE, 100, 4)
    ),
    "a row without a node takes its reporter": (
        intent(), entry(), {"row": task(storage_node_id=None), "node": OTHER_NODE},
        Move(D.DOWNLOADING, 10, 4),
    ),
    # the first row of the table that fits decides
    "a delete that waits goes before the node and the generation": (
        DELETING, entry(operation_id=OTHER_ID), {"node": OTHER_NODE}, B.DELETE_PENDING
    ),
    "the generation goes before the revision": (
        intent(), entry(operation_id=OTHER_ID), {"revision": 1}, B.OTHER_GENERATION
    ),
}  # fmt: skip


@pytest.mark.parametrize(("known", "said", "else_", "decision"), ROWS.values(), ids=ROWS)
def test_a_row_of_the_table(known, said, else_, decision):
    assert decided(known, said, **else_) == decision


@pytest.mark.parametrize("operation_id", [OPERATION_ID, DELETE_ID, OTHER_ID, None])
@pytest.mark.parametrize("say", [deleted, lambda operation_id: entry(operation_id=operation_id)])
def test_a_tombstone_ignores_every_report_for_ever(operation_id, say):
    """A tombstone ignores all reports for good, even those with the same operationId."""
    for node in (NODE, OTHER_NODE):
        known = intent(S.DELETED)
        assert decided(known, say(operation_id), row=None, revision=10**9, node=node) == B.TOMBSTONE


@pytest.mark.parametrize("legacy", [False, True])
def test_of_another_node_or_generation_or_too_old_nothing_changes(legacy):
    """Late reports of an old generation, and reports with a stale revision, leave the current task unchanged."""
    known = intent(legacy=legacy)
    for operation_id in (OPERATION_ID, OTHER_ID, None):
        assert decided(known, entry(operation_id=operation_id), node=OTHER_NODE) == B.OTHER_STORAGE_NODE
    assert decided(known, entry(operation_id=OTHER_ID)) == B.OTHER_GENERATION
    for operation_id in (OPERATION_ID, None) if legacy else (OPERATION_ID,):
        for revision in (1, 2, 3):
            assert decided(known, entry(operation_id=operation_id), revision=revision) == B.OLD_REVISION


@pytest.mark.parametrize("state", sorted(NOT_CERTAIN))
def test_an_uncertain_generation_shows_no_progress(state):
    """Invariant 4: no download without metering."""
    assert decided(intent(state, last_revision=0), entry()) == B.NOT_CERTAIN


def test_a_row_that_never_had_an_intent_is_adopted():
    """The first report creates the missing generation once, with the report's operationId if it has one."""
    for operation_id in (OTHER_ID, None):
        move = decided(None, entry(operation_id=operation_id), row=task(storage_node_id=None), revision=1)
        assert move == Move(DisplayStatus.DOWNLOADING, 10, 1)
    for operation_id, adoptable in (("not-an-id", True), ("A" * 32, True), (OTHER_ID, False)):
        said = entry(operation_id=operation_id)
        assert decided(None, said, adoptable=adoptable) == B.OTHER_GENERATION


known_intents = st.builds(
    lambda state, revision, legacy: intent(state, last_revision=revision, legacy=legacy),
    st.sampled_from(S),
    st.integers(0, 5),
    st.booleans(),
)
entries = st.builds(
    ReportedTask,
    gid=st.just(5),
    status=st.none() | st.sampled_from(NodeStatus),
    progress=st.none() | st.integers(0, 100),
    deleted=st.booleans(),
    error=st.none() | st.just("e"),
    operation_id=st.sampled_from([None, OPERATION_ID, OTHER_ID, DELETE_ID, "x"]),
)


@given(st.none() | known_intents, entries, st.none() | st.integers(1, 8), st.sampled_from([NODE, OTHER_NODE]))
def test_no_report_can_break_what_must_hold(known, said, revision, node):
    row = None if known is not None and known.state == S.DELETED else task()
    decision = decide(known, row, said, revision, node)
    if isinstance(decision, Move):
        assert node == NODE
        assert known is None or known.state == S.SUBMITTED
        assert known is None or decision.last_revision >= known.last_revision
        assert known is None or revision is None or decision.last_revision > known.last_revision
        assert known is None or said.operation_id == OPERATION_ID or (said.operation_id is None and known.legacy)
    if isinstance(decision, DeleteAnswer):
        assert known is not None and known.state == S.DELETE_PENDING
        assert said.operation_id == DELETE_ID
