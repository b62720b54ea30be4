"""Reports about many rows at once: what a storage node sends that was away for a while."""

from django.db import connection
from django.test.utils import CaptureQueriesContext

from lifecycle_app.models import LifecycleTask
from lifecycle_app.states import AckResult
from tests.lifecycle_app.site import Site, new_id, progress


def test_many_rows_cost_no_more_statements_than_one(site: Site):
    """The whole report is one transaction, and with SQLite nobody else writes while it lasts."""
    operation_ids = {gid: site.submitted(gid).operation_id for gid in range(1, 13)}
    node = site.connect()
    site.commands(node)
    statements = []
    for revision, gids in enumerate(([1], range(2, 13)), start=1):
        entries = [progress(gid, operation_ids[gid], 2, 30) for gid in gids]
        with CaptureQueriesContext(connection) as captured:
            assert site.report(node, *entries, revision=revision) is AckResult.APPLIED
        statements.append(len(captured))
    assert statements[1] == statements[0] > 0
    for gid in operation_ids:
        row = site.row(gid)
        assert (row.status, row.progress, row.delivery) == ("WAITING_COMPRESSION", 30, "SETTLED")
        assert site.notified(gid) == ["SUBMITTED", "WAITING_COMPRESSION"]
    assert [site.intent(gid).last_revision for gid in (1, 12)] == [1, 2]


def test_rows_that_say_different_things_each_get_their_own(site: Site):
    said = {1: (1, 10), 2: (1, 20), 3: (3, 10), 4: (4, None)}
    operation_ids = {gid: site.submitted(gid).operation_id for gid in said}
    node = site.connect()
    site.commands(node)
    entries = [progress(gid, operation_ids[gid], status, percent) for gid, (status, percent) in said.items()]
    assert site.report(node, *entries) is AckResult.APPLIED
    rows = {row.gid: (row.status, row.progress) for row in LifecycleTask.objects.filter(namespace=site.namespace_id)}
    assert rows == {1: ("DOWNLOADING", 10), 2: ("DOWNLOADING", 20), 3: ("COMPRESSING", 10), 4: ("COMPLETE", 100)}


def test_an_old_node_that_names_a_gid_twice_ends_with_what_it_said_last(site: Site):
    site.old_row(1)
    assert site.report(site.connect(), progress(1, None, 2), progress(1, None, 4), revision=None, report_id=None)
    assert site.shown(1) == "COMPLETE"
    assert site.notified(1) == ["WAITING_COMPRESSION", "COMPLETE"]


def test_two_rows_from_before_cannot_have_one_generation_and_the_report_is_answered(site: Site):
    """Not answered, it would come again for ever, and nothing else that it says would ever be applied."""
    site.old_row(1)
    site.old_row(2)
    named = new_id()
    assert site.report(site.connect(), progress(1, named, 2), progress(2, named, 2)) is AckResult.APPLIED
    assert site.intent(1).operation_id == named
    assert not site.has_intent(2)


def test_what_a_node_says_about_an_unknown_gid_is_evidence_with_or_without_the_operation(site: Site):
    """Orbit told the node nothing, so a node that has the gid all the same has it from the upstream."""
    intent = site.unknown(7)
    node = site.connect("old-storage")
    assert site.report(node, progress(7, None, 1, 30), revision=None, report_id=None) is AckResult.IGNORED
    assert site.report(node, progress(7, intent.operation_id, 4), revision=8) is AckResult.IGNORED
    assert site.report(node, progress(7, new_id(), 4), revision=9) is AckResult.IGNORED
    reported = [entry for entry in site.evidence(7) if entry.pop("kind") == "REPORT"]
    assert [{key: value for key, value in entry.items() if key != "at"} for entry in reported] == [
        {"storage_node": "old-storage", "names_operation": False, "status": 1, "progress": 30},
        {"storage_node": "old-storage", "revision": 8, "status": 4},
    ]
    assert (site.state(7), site.shown(7), site.intent(7).last_revision) == ("UNKNOWN", "SUBMIT_UNKNOWN", 0)


def test_an_operation_id_with_nul_does_not_fail_the_other_entries(site: Site):
    operation_id = site.submitted(1).operation_id
    node = site.connect()
    site.commands(node)

    answer = site.report(node, progress(1, operation_id, 2, 30), progress(2, "a\0b"), revision=1)

    assert (answer, site.row(1).progress) == (AckResult.APPLIED, 30)
