"""Notices that the arguments of a child which a branch publishes differ between attempts.

Its key is derived from them, so Orbit would take a changed child for a new one. A few keys are therefore recorded, and
a later attempt must ask for them again before it publishes a new child in a branch.
"""

from collections import Counter

from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.work import Work

# Records count against the limit on steps. A value such as the current time varies in every child, so a few suffice.
_RECORDS_PER_HANDLER = 4


class BranchChildren:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.unreached = {name for name in journal.done if step_codec.is_branch_child_name(name)}
        self._counts = Counter(journal.done[name] for name in self.unreached)  # by the child's handler

    def reach(self, key: str) -> bool:
        """Note that this attempt asks for the child with this key. Return whether it is recorded."""
        name = step_codec.branch_child_name(key)
        self.unreached.discard(name)
        return name in self._journal.done

    def record(self, key: str, handler: str) -> Work:
        name = step_codec.branch_child_name(key)
        if name not in self._journal.done and self._counts[handler] < _RECORDS_PER_HANDLER:
            self._counts[handler] += 1
            yield from self._journal.record_if_it_fits(name, handler)
