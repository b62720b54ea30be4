"""Defines the access to the outbox table that the other modules of this package need to choose the entries to send.

Both the SDK's relay and the server read outboxes. Each implements `Table`.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import NamedTuple, Protocol, Self, TypeVar

ENTRY_TABLE = "orbit_outbox_outboxentry"
COMMAND_TABLE = "orbit_outbox_outboxcommand"
TAG_TABLE = "orbit_outbox_outboxtag"  # a row for each tag of an entry
PLACE_TABLE = "orbit_outbox_outboxplace"  # a row for each unsent entry of a sequence

Timestamp = datetime | str | None  # as the database driver takes or returns it


class Entry(Protocol):
    """A named tuple with these fields, and those that the relay needs to send the entry."""

    @property
    def id(self) -> int: ...

    @property
    def request(self) -> str: ...

    @property
    def burst(self) -> str | None:
        """The identifier of its debounce group, if it is debounced."""

    def _replace(self, *, attempts: int) -> Self: ...


EntryT = TypeVar("EntryT", bound=Entry)


class BurstEntry(NamedTuple):
    """The columns of a debounced entry that `bursts.py` needs. The column `burst` identifies its debounce group."""

    id: int
    state: str
    attempts: int
    key_digest: str  # the hash of its idempotency key
    task_id: str  # empty until it is sent
    next_attempt_at: Timestamp


class Table(Protocol[EntryT]):
    """The entries of one database and destination."""

    def still_pending(self, ids: Sequence[int]) -> list[EntryT]:
        """Read those of the entries that are pending."""

    def pending_by_key(self, after: int, limit: int) -> list[tuple[int, int, bool]]:
        """The ID and the fairness hash of the pending entries whose hash follows `after`, and whether each is due.

        Entries that are not due are returned too, because skipping them could take a scan of the whole backlog.

        The *fairness hash* is a column that combines an entry's queue and fairness key. The result is in its order.
        """

    def burst_entries(self, burst: str, limit: int) -> list[BurstEntry]:
        """Read a debounce group's oldest pending entries, its newest sent one, and one that is being canceled.

        An entry that is being canceled is read only if a relay has tried to send it. The result is sorted by ID. One
        statement must read them all, so that an entry that changes its state meanwhile is not missed.
        """

    def behind_cancels(self, ids: Sequence[int]) -> list[tuple[int, bool]]:
        """The IDs of those entries that must wait for an earlier cancel of a unique or debounced task in their queue.

        Each comes with whether one of those cancels is postponed, which means that it is not due yet.
        """

    def update_pending(self, changes: Mapping[int, dict[str, object]]) -> None:
        """Set columns, by entry ID, in those of the entries that are pending."""

    def update_untried(self, changes: Mapping[int, dict[str, object]]) -> None:
        """Set columns, by entry ID, in those of the entries that are pending and have no attempts."""

    def timestamp(self, *, seconds: float = 0.0) -> Timestamp:
        """The time that is `seconds` from now."""
