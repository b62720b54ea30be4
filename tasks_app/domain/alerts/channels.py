"""Decides which problems are due for an alert, and lets only one process send it.

`claim` stores in the column `claimed` what `sent` will become, and blocks the channel by moving `next_at` ahead.
`confirm` copies `claimed` to `sent`, and unblocks it. An unconfirmed claim ends after `CLAIM_SECONDS`, and the next one
describes the problems as they are then. So an outage loses no alert and leaves no backlog of stale ones. A slow search
blocks the channel for `PAUSE_RATIO` times its duration, to spare the database.

A token bucket limits each channel's rate. The row stores only the time at which it is full again, `refilled_at`.

A tenant's workers claim alerts too, and send them with their own mail settings. They also write the text about
*refusals*, the outbox entries that the server has refused, because those are in the project's database.
"""

import hashlib
import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from tasks_app import ids
from tasks_app.databases.row_leases import RowLease
from tasks_app.databases.transactions import Tx, database_now_us, run_idempotent_transaction
from tasks_app.domain.alerts import problems
from tasks_app.domain.alerts.problems import Kind, Problem, Summary
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.models import AlertChannel

CLAIM_SECONDS: Final = 120
BUCKET_ALERTS: Final = 10
SLOW_SEARCH_SECONDS: Final = 1.0
PAUSE_RATIO: Final = 20
_NOTHING_SENT: Final = "{}"

WORKER_KINDS: Final = (Kind.INCIDENTS, Kind.DEAD_LETTERS, Kind.REFUSALS)


@dataclass(frozen=True, slots=True)
class Channel:
    namespace_id: str
    kind: Kind
    destination: str
    repeat_seconds: int = 3600  # between two alerts about a problem that keeps growing
    refill_seconds: int = 900  # between any two alerts, once the bucket is empty

    @property
    def channel_id(self) -> str:
        return hashlib.sha256(f"{self.namespace_id} {self.kind} {self.destination}".encode()).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class Claim:
    claim_id: str
    problems: Sequence[Problem]


class _Sent(NamedTuple):
    """The last alert about a problem. The columns `sent` and `claimed` have one for each problem, as JSON."""

    newest_item_at: int = 0
    at: int = 0


def claim(channel: Channel, find: Callable[[], Sequence[Problem]]) -> Claim | None:
    """Claims an alert if the channel is free and `find` returns a problem that is due.

    The alert covers one due problem, or all of them if separate alerts would exceed the rate limit.
    """
    lease = _lease_of(channel)
    row, now_us = lease.row, database_now_us()
    refilled_at = max(now_us, from_datetime(row.refilled_at))
    alerts_left = _alerts_left(channel, us_until_full=refilled_at - now_us)
    if lease.ends_at > now_us or alerts_left < 1:
        return None
    began = time.monotonic()
    problems = find()
    search_seconds = time.monotonic() - began
    repeat_before = now_us - channel.repeat_seconds * US_PER_SECOND
    sent = _still_relevant(row.sent, problems, repeat_before)
    due = [problem for problem in problems if _is_due(problem, sent.get(problem.key, _Sent()), now_us, repeat_before)]
    if not due:
        _record_empty_search(lease, sent, search_seconds)
        return None
    covered = due if len(due) > alerts_left else [_next_problem(row, due)]
    new_claim = Claim(ids.new_id(now_us), covered)
    claimed = json.dumps(sent | {problem.key: _Sent(max(problem.times), now_us) for problem in new_claim.problems})
    is_ours = lease.hold(CLAIM_SECONDS, claim_id=new_claim.claim_id, claimed=claimed, refilled_at=refilled_at)
    return new_claim if is_ours else None


def _alerts_left(channel: Channel, *, us_until_full: int) -> int:
    spent = -(-us_until_full // (channel.refill_seconds * US_PER_SECOND))  # rounded up
    return BUCKET_ALERTS - spent


def _record_empty_search(lease: RowLease[AlertChannel], sent: dict[str, _Sent], search_seconds: float) -> None:
    pause_seconds = PAUSE_RATIO * search_seconds if search_seconds > SLOW_SEARCH_SECONDS else 0
    if pause_seconds or json.dumps(sent) != lease.row.sent:
        lease.hold(pause_seconds, sent=json.dumps(sent))


def _next_problem(row: AlertChannel, due: Sequence[Problem]) -> Problem:
    """Chooses the first due problem, or the one after a problem whose alert was not confirmed.

    Otherwise an alert whose text is always refused would block the others.
    """
    sent, claimed = json.loads(row.sent), json.loads(row.claimed or _NOTHING_SENT)
    for index, problem in enumerate(due):
        claimed_at = _Sent(*claimed.get(problem.key, ())).at
        confirmed_at = _Sent(*sent.get(problem.key, ())).at
        if claimed_at > confirmed_at:
            return due[(index + 1) % len(due)]
    return due[0]


def confirm(channel: Channel, claim_id: str) -> None:
    """Records that the alert was sent. Does nothing if it was confirmed before, or has been claimed again."""

    def write(tx: Tx) -> None:
        ours = AlertChannel.objects.filter(pk=channel.channel_id, claim_id=claim_id)
        if row := ours.first():
            refilled_at = from_datetime(row.refilled_at) + channel.refill_seconds * US_PER_SECOND
            ours.update(sent=row.claimed, claim_id=None, claimed=None, next_at=tx.now_us, refilled_at=refilled_at)

    run_idempotent_transaction(write)


def namespaces_alerted(kind: Kind) -> set[str]:
    rows = AlertChannel.objects.filter(kind=kind).exclude(sent=_NOTHING_SENT)
    return set(rows.values_list("namespace_id", flat=True))


def _lease_of(channel: Channel) -> RowLease[AlertChannel]:
    never = to_datetime(0)
    blank = AlertChannel(
        channel_id=channel.channel_id,
        namespace_id=channel.namespace_id,
        kind=channel.kind.value,
        next_at=never,
        refilled_at=never,
        sent=_NOTHING_SENT,
    )
    return RowLease(blank, "next_at", "refilled_at")


def _still_relevant(stored: str, problems: Sequence[Problem], repeat_before: int) -> dict[str, _Sent]:
    """Parses the column `sent`, and drops the problems that have ended.

    If an ended problem had an alert after `repeat_before`, that time is kept, to delay the next alert if it returns.
    """
    current = {problem.key for problem in problems}
    return {
        key: _Sent(newest_item_at if key in current else 0, at)
        for key, (newest_item_at, at) in json.loads(stored).items()
        if key in current or at > repeat_before
    }


def _is_due(problem: Problem, sent: _Sent, now_us: int, repeat_before: int) -> bool:
    """Whether the problem has an item that no alert has covered, and its last alert is old enough.

    An item counts only after `gather_us`, so that one alert can cover the items that follow it too.
    """
    has_news = any(sent.newest_item_at < at <= now_us - problem.gather_us for at in problem.times)
    return has_news and sent.at <= repeat_before


def claim_for_worker(principal: Principal, kind: str, latest_at: int | None) -> tuple[str, Summary] | None:
    """Returns the ID and text of a claimed alert, if any. `latest_at` is the time of the worker's latest refusal."""
    if kind not in WORKER_KINDS:
        raise InvalidArgument.field("kind", f"must be one of {', '.join(WORKER_KINDS)}")
    has_time, needs_time = latest_at is not None, kind == Kind.REFUSALS
    if has_time != needs_time:
        raise InvalidArgument.field("latest_at", "must be given if kind is REFUSALS, and only then")
    if latest_at is not None:
        return _claim_refusals(principal, latest_at)
    search = problems.incidents_needing_person if kind == Kind.INCIDENTS else problems.dead_letters
    channel = _channel_of(principal, Kind(kind))
    found = claim(channel, partial(search, principal.namespace_id, principal.queue_scope))
    if found is None:
        return None
    return found.claim_id, problems.summarize(principal.namespace_id, channel.kind, found.problems)


def confirm_for_worker(principal: Principal, claim_id: str) -> None:
    """Confirms a claim on each channel, because its kind is not given."""
    for kind in WORKER_KINDS:
        confirm(_channel_of(principal, kind), claim_id)


def _claim_refusals(principal: Principal, latest_at: int) -> tuple[str, Summary] | None:
    problem = Problem(principal.namespace_id, count=1, facts={}, path="", times=[latest_at])
    found = claim(_channel_of(principal, Kind.REFUSALS), lambda: [problem])
    if found is None:
        return None
    subject = f"Calls from the outbox were refused in {problems.tenant_name(principal.namespace_id)}"
    return found.claim_id, Summary(subject, text="", link="")


def _channel_of(principal: Principal, kind: Kind) -> Channel:
    """Returns the queue scope's own channel, so that a worker cannot silence the queues that it does not see."""
    scope = "*" if principal.queue_scope is None else " ".join(sorted(principal.queue_scope))
    return Channel(principal.namespace_id, kind, f"workers {scope}")
