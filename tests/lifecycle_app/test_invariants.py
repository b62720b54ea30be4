"""Each rule over the whole database finds what breaks it, and nothing else."""

from django.db import connection, transaction

from lifecycle_app.domain import operations
from lifecycle_app.domain.upkeep import broken_rules, rules
from tests.lifecycle_app.site import Site

BREAKS = {
    "every intent that is not DELETED has a visible row": "DELETE FROM orbit_lifecycle_task WHERE gid = 1",
    "a tombstone has no visible row": "UPDATE orbit_lifecycle_task SET gid = 4 WHERE gid = 1",
    "a tombstone has no favourites": "UPDATE orbit_favorite SET gid = 4",
    "the status of a visible row matches the state of its intent": (
        "UPDATE orbit_lifecycle_task SET status = 'DELETE_FAILED' WHERE gid = 1"
    ),
    "every operation submitted through Orbit is metered": "DELETE FROM orbit_usage_entry WHERE gid = 1",
    "no operation with an uncertain outcome is metered": (
        "UPDATE orbit_usage_entry SET operation_id = (SELECT operation_id FROM orbit_operation_intent WHERE gid = 2)"
        " WHERE gid = 1"
    ),
    "each weekly sum equals the sum of its entries": "UPDATE orbit_weekly_usage SET quantity = quantity + 1",
    "every entry is in a weekly sum": "DELETE FROM orbit_weekly_usage",
}


def test_every_rule_is_broken_here_once():
    assert set(BREAKS) == set(rules())


def test_each_rule_finds_what_breaks_it(site: Site):
    site.submitted(1)
    operations.add_favorite(site.namespace_id, 1, "ana")
    site.unknown(2)
    site.submitted(3)
    site.deleted(4)
    assert broken_rules() == {}
    for rule, statement in BREAKS.items():
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(statement)
            assert rule in broken_rules()
            transaction.set_rollback(True)
