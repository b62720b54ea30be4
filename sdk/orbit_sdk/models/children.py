"""The numbers of a task's children."""

from dataclasses import dataclass

from orbit_sdk.encoding.typed_json import Model


@dataclass(frozen=True)
class ChildCounts(Model):
    """A task's direct children by outcome. A replay counts in place of its original."""

    total: int
    succeeded: int
    failed: int  #: including canceled and expired children
    unfinished: int  #: including those whose outcome is unknown
