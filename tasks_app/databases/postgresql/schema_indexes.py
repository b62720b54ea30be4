"""How PostgreSQL's indexes differ from the models' (docs/internals/decisions/indexes.md).

If the statistics lack a queue, tenant or state, the planner expects one row for it. All indexes then look equally good,
so it may choose a bad one, and PostgreSQL has no index hints to prevent that.

Orbit imitates hints with partial indexes, which a query can use only if its WHERE clause implies the index's condition.
Some indexes get a condition such as `yields <> -1`, which is always true although the planner does not know it. `hint`
adds it to the queries that should use the index, and so the other queries cannot use it.
"""

from typing import Final

from tasks_app.contract import tag_index

# Conditions that hold for every row, and that only `hint` adds to a query.
_HINT_CONDITIONS: Final = {
    "task_to_claim": "dispatch_at IS NOT NULL",
    "task_of_fairness_key": "available_at <> -1",
    "task_in_state": "abs(lane) <> -1",  # The column is in the index, so counts read no rows.
    "task_in_namespace": "yields <> -1",
    "key_backlog_in_order": "turn_at <> -1",
    "step_of_attempt": "attempt <> -1",
    **tag_index.CONDITIONS,
}

# The WHERE clause of each partial index. None may test only the state, because `WHERE task_id = … AND state = 'READY'`
# would imply it, and the planner might then read the whole index to find the one row.
CONDITIONS: Final = {
    **_HINT_CONDITIONS,
    # These two are wide, so they leave out finished tasks (docs/internals/decisions/indexes.md).
    "task_to_claim": (
        f"{_HINT_CONDITIONS['task_to_claim']} AND state = ANY ('{{READY,RESERVED,RUNNING,SCHEDULED,UNKNOWN}}')"
    ),
    "task_of_fairness_key": (
        f"{_HINT_CONDITIONS['task_of_fairness_key']} AND (state = 'READY' OR fairness_key IS NOT NULL)"
    ),
    # A query without the hint can use this index only if it names a queue and a state other than READY. So the planner
    # cannot choose it for a claim.
    "task_in_state": f"{_HINT_CONDITIONS['task_in_state']} OR (queue_id IS NOT NULL AND state <> 'READY')",
    # This holds for every row too, but the planner can prove it only for a query that tests `expires_at`.
    "fairness_key_to_expire": "expires_at IS NULL OR expires_at IS NOT NULL",
    # An update writes to every index that has the row, so these leave out the rows that no query looks for.
    "task_to_wake": "wake_at IS NOT NULL",
    "task_waiting_for_resource": "resource_ref IS NOT NULL",
    "task_needing_attention": "attention IS NOT NULL",
    "task_by_reference": "reference IS NOT NULL",
    "event_position_unique": "position IS NOT NULL",
    "audit_of_kind": "actor_kind = ANY ('{COMMAND,USER}')",
}

# For `ORDER BY id LIMIT n`, the planner may prefer the primary key to these indexes, and read the whole table. To make
# that seem costly, `hint` adds `<condition> OR <_SEEMS_EXPENSIVE>`, which only a plan with the wanted index can omit.
_IN_ID_ORDER: Final = {
    "task_in_namespace": CONDITIONS["task_in_namespace"],
    "task_needing_attention": CONDITIONS["task_needing_attention"],
    "event_position_unique": "position IS NOT NULL OR position IS NULL",  # NULLs are in `event_unsequenced`.
}
# This is always true and cheap, because `revision` is positive and the series is therefore empty. The planner assumes
# that the series has 1,000 rows.
_SEEMS_EXPENSIVE: Final = "(SELECT COUNT(*) FROM generate_series(revision, 0)) >= 0"

# The column that is moved to the front of each of these unique indexes. Before PostgreSQL 17, `IN (…)` on a later
# column may become a filter on all rows of the tenant or queue.
FIRST_COLUMNS: Final = {
    "idempotency_key_unique": "idempotency_key",
    "resource_key_unique": "resource_key",
    "fairness_key_unique": "fairness_key",
    "key_backlog_unique": "fairness_key",
}

# The foreign keys, as (table, column), that get no index, because the planner might prefer it to a unique one.
UNINDEXED_REFERENCES: Final = {("orbit_resource_key", "namespace_id")}

ADDITIONAL: Final = {
    # If ANALYZE samples mostly the children of one parent, the planner expects every parent to have that many, and
    # scans the primary key for them. -0.5 fixes the estimate at two children per parent.
    "orbit_child": "ALTER TABLE orbit_child ALTER parent_id SET (n_distinct = -0.5)",
    # The feed needs the oldest events without a position. Other engines order equal index entries by primary key, and
    # so by age. PostgreSQL needs an index for that.
    "orbit_event": (
        "CREATE INDEX event_unsequenced ON orbit_event (namespace_id, event_id)"
        " WHERE position IS NULL AND namespace_id IS NOT NULL"
    ),
}


def hint(index: str) -> str:
    """Returns the SQL that follows a table's name: a join of an empty row, which is reduced to its ON clause."""
    conditions = [_HINT_CONDITIONS[index]] if index in _HINT_CONDITIONS else []
    if index in _IN_ID_ORDER:
        conditions.append(f"({_IN_ID_ORDER[index]} OR {_SEEMS_EXPENSIVE})")
    return f" JOIN (SELECT) AS {index} ON {' AND '.join(conditions)}" if conditions else ""
