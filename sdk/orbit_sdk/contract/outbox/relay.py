"""Runs the rounds of a relay.

An entry stays PENDING until its outcome is known, and Orbit answers a repeat with the original receipt. So several
relays can send one entry. No transaction is open during a request.

A backlog is sent by priority, but every fourth batch goes by age, so that no entry starves. The relay preserves the
order only within a sequence or a debounce group, and between a cancel and a later call which could merge with the
canceled task.
"""

import itertools
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from .commands import Commands
from .debounce import GroupCalls, RecentGroups
from .erasures import erase_due
from .key_rotation import KeyRotation, counts_from_acceptance
from .orbit import Orbit
from .rows import Answer, Row, Status
from .sequences import Sequences
from .statements import Changes
from .table import BY_AGE, BY_PRIORITY, Entry, OutboxTable, Work

BATCH_ENTRIES_MAX = 32
ATTEMPTS_BEFORE_WARNING = 3  # a server's restart, or a queue that is full for a moment, is not worth a warning
WARNING_SECONDS = 60.0
ORDERS = (BY_PRIORITY, BY_PRIORITY, BY_PRIORITY, BY_AGE)  # of successive batches


@dataclass
class RoundResult:
    seen: int = 0  # the entries and commands that the round has taken up
    sent: int = 0
    refused: int = 0
    later: int = 0  # those that must be sent again
    may_have_more: bool = field(default=False, compare=False, repr=False)
    has_more_to_erase: bool = field(default=False, compare=False, repr=False)
    has_open_cancels: bool = field(default=False, compare=False, repr=False)  # Some cancels are only partly done.
    is_retry: bool = field(default=False, compare=False, repr=False)  # Every entry had been tried before.

    def add(self, statuses: Counter[str]) -> None:
        self.sent += statuses[Status.DONE]
        self.refused += statuses[Status.REFUSED]
        self.later += statuses[Status.LATER] + statuses[Status.UNANSWERED]
        self.has_open_cancels |= statuses[Status.DEFERRED] + statuses[Status.UNFINISHED] > 0


class Rounds:
    def __init__(self, table: OutboxTable, orbit: Orbit, batch: int = BATCH_ENTRIES_MAX) -> None:
        self._table = table
        self._orbit = orbit
        self._batch = batch
        self._rotation = KeyRotation(table)
        self._sequences = Sequences(table)
        self._recent_groups = RecentGroups(table)
        self._commands = Commands(table, orbit, self._send_tombstones)
        self._orders = itertools.cycle(ORDERS)
        self._has_backlog = False
        self._warn_at = 0.0

    def run(self) -> RoundResult:
        work = self._find_work()
        batch = self._batch_of(work)
        status_by_id = self._send_batch(self._sequences.choose([*batch, *self._calls_ahead_of_turn(batch)]))
        is_retry = bool(batch) and all(entry.attempts for entry in batch)
        result = RoundResult(seen=max(len(batch), len(status_by_id)), is_retry=is_retry)
        result.add(Counter(status_by_id.values()))
        result.may_have_more = work.has_commands or any(entry.id not in status_by_id for entry in work.entries)
        if work.has_commands and not self._orbit.is_unreachable:
            statuses = self._commands.deliver_due()
            result.add(statuses)
            result.seen += statuses.total()
        if work.has_erasures and not self._orbit.is_unreachable:
            result.has_more_to_erase = erase_due(self._table, self._orbit)
        return result

    def _find_work(self) -> Work:
        """Read the due work. If it fills a batch, read it again as a backlog, in the next of `ORDERS`."""
        order = next(self._orders)
        work = None if self._has_backlog else self._table.find_work(self._batch)
        if work is None or len(work.entries) == self._batch:
            work = self._table.find_backlog(order, self._batch)
        self._has_backlog = len(work.entries) == self._batch
        work.entries.sort(key=lambda entry: (entry.next_attempt_at, entry.id))
        if order == BY_PRIORITY:
            work.entries.sort(key=lambda entry: -entry.priority)
        return work

    def _batch_of(self, work: Work) -> list[Entry]:
        """Return the entries for the next HTTP request, as many as its size limit allows."""
        entries = work.entries
        # In a backlog with several queues or fairness keys, those take turns in a part of each batch.
        if work.has_keys and len(entries) == self._batch:
            entries = self._rotation.share(entries)
        fitting = self._table.first_that_fit(entries)
        self._rotation.put_back([entry.id for entry in entries[len(fitting) :]])
        return fitting

    def _calls_ahead_of_turn(self, batch: Sequence[Entry]) -> list[Entry]:
        """Return the calls in a backlog that may replace a waiting task, and are not in the batch."""
        if not self._has_backlog:
            return []
        ids = {entry.id for entry in batch}
        return [entry for entry in self._recent_groups.take_next_calls(self._batch) if entry.id not in ids]

    def _send_batch(self, batch: Sequence[Entry]) -> dict[int, str]:
        """Send the entries and the other calls of their debounce groups. Return the statuses of those tried."""
        groups = GroupCalls(self._table, batch, self._batch)
        statuses: dict[int, str] = {}
        for ids in itertools.batched(groups.ids_in_order(), self._batch, strict=False):
            if self._orbit.is_unreachable:
                return statuses
            statuses |= self._send_all(self._read(ids, batch), groups)
        groups.keep_turns()
        return statuses

    def _read(self, ids: Sequence[int], known: Sequence[Entry]) -> list[Entry]:
        """Return these entries in order, except those that are no longer pending or must wait for a cancel."""
        entries = {entry.id: entry for entry in known}
        others = self._table.still_pending([entry_id for entry_id in ids if entry_id not in entries])
        entries |= {entry.id: entry for entry in self._sequences.not_behind_cancels(others)}
        return [entries[entry_id] for entry_id in ids if entry_id in entries]

    def _send_tombstones(self, entry_ids: Sequence[int]) -> None:
        """Send canceled entries ahead of their turn. They never run, so their order does not matter."""
        self._sequences.begin_batch()
        no_groups = GroupCalls(self._table, [], self._batch)
        for ids in itertools.batched(entry_ids, BATCH_ENTRIES_MAX, strict=False):
            self._send_all(self._table.still_pending(ids), no_groups)

    def _send_all(self, entries: Sequence[Entry], groups: GroupCalls) -> dict[int, str]:
        """Send the entries in as many requests as their sizes need, except those behind one that stays pending."""
        statuses: dict[int, str] = {}
        while not self._orbit.is_unreachable:
            entries = [
                entry for entry in entries if not (groups.must_wait(entry) or self._sequences.must_wait(entry.id))
            ]
            if not entries:
                break
            fitting = self._table.first_that_fit(entries)
            statuses |= self._send(fitting, groups)
            entries = entries[len(fitting) :]
        return statuses

    def _send(self, entries: Sequence[Entry], groups: GroupCalls) -> dict[int, str]:
        """Send one request, record its answers, and return the statuses of the entries that were tried."""
        reasons = self._commands.reasons_of([entry for entry in entries if entry.is_canceled])
        rows = [self._row(entry, reasons.get(entry.id), is_followed=groups.is_followed(entry)) for entry in entries]
        statuses: dict[int, str] = {}
        changes: dict[int, Changes] = {}
        for entry, answer in zip(entries, self._orbit.deliver(self._table.sender(), rows), strict=True):
            # An entry that has to follow an unfinished one does not count as tried, so its row stays unchanged.
            must_wait = answer.status == Status.WAITING or self._sequences.must_wait(entry.id)
            if not must_wait:
                statuses[entry.id] = answer.status
                changes[entry.id] = self._changes(entry, answer)
            if not answer.is_final:
                self._sequences.stop_at(entry.id)
                groups.stop_at(entry, changes.get(entry.id, {}).get("next_attempt_at"))
        self._table.record_outcomes(changes, tombstones={entry.id for entry in entries if entry.is_canceled})
        self._sequences.remove_sent(changes)
        sent = [entry for entry in entries if statuses.get(entry.id) == Status.DONE]
        self._recent_groups.add(entry for entry in sent if not groups.is_followed(entry))
        return statuses

    def _row(self, entry: Entry, reason: str | None, *, is_followed: bool) -> Row:
        members: dict[str, object] = {"kind": "CALL", "key": entry.key, "position": entry.number}
        members["written_at"] = self._table.microseconds(entry.created_at)
        if entry.traceparent:
            members["traceparent"] = entry.traceparent
        if counts_from_acceptance(entry.fairness_hash):
            members["from_acceptance"] = True
        if is_followed:
            members["is_followed"] = True
        if entry.is_canceled:
            members["cancel"] = {} if reason is None else {"reason": reason}
        return Row(members, entry.request, entry_id=entry.id)

    def _changes(self, entry: Entry, answer: Answer) -> Changes:
        """Return the columns to update in the entry's row, and report a refusal or a long delay."""
        error: Changes = {"error_code": answer.code[:64], "error_message": answer.message}
        if answer.status == Status.DONE:
            return {"state": "SENT", "task_id": answer.task_id, **error}
        if answer.status == Status.REFUSED:
            if not entry.is_canceled:
                self._orbit.report_refusal(entry.id, entry.key, answer)
            return {"state": "REFUSED", **error}
        attempts = entry.attempts + 1
        if attempts >= ATTEMPTS_BEFORE_WARNING and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + WARNING_SECONDS
            self._orbit.report_delay(answer)
        seconds = self._orbit.backoff_seconds(answer, attempts)
        due = {} if seconds is None else {"next_attempt_at": self._table.timestamp(seconds=seconds)}
        return {"attempts": attempts, **error, **due}
