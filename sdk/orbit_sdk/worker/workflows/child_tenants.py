"""Lets an integration give a child task the tenant of its parent.

This is not in `children.py`, because a process of 1.8.0 or 1.9.0 has its own version of that module, and may still
import the Django integration from upgraded files.
"""

from collections.abc import Sequence
from functools import singledispatch

from orbit_sdk.models.tasks import SubmitTask


@singledispatch
def within_tenant(task: object, child: SubmitTask, parent_tags: Sequence[str]) -> SubmitTask:
    """Return the child with its tenant's keys and tags. The Django integration registers its tasks here."""
    return child
