"""Keeps the rows of fairness keys correct when a resource key lets in tasks outside a ledger."""

from tasks_app.databases.transactions import Tx
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.domain.limits import resource_keys


def recheck(tx: Tx, resource_ref: int) -> None:
    changes = KeyChanges()
    now_claimable = resource_keys.recheck(tx, resource_ref)
    changes.note_opened(now_claimable)
    backlogs.apply(tx, changes)
