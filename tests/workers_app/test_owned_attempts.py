"""What a connection holds, and when it needs a look."""

from dataclasses import replace
from typing import Any

from workers_app.connections.owned_attempts import OwnedAttempt, OwnedAttempts
from workers_app.database_clock import DatabaseClock
from workers_app.protocol.server_messages import CancelReason, RevokeReason

S = 1_000_000


def hold(owned: OwnedAttempts, attempt_id: str, **changes: Any) -> OwnedAttempt:
    """Adds a reservation that ends at 10 s."""
    attempt = replace(OwnedAttempt(attempt_id, f"task-{attempt_id}", 1, "q", 0, False, lease_until=10 * S), **changes)
    owned.add(attempt)
    return attempt


def test_counts_follow_what_is_added_started_and_dropped() -> None:
    owned = OwnedAttempts()
    first, second = hold(owned, "a", priority=5), hold(owned, "b")
    assert (len(owned), owned.running, owned.urgent) == (2, 0, 1)
    owned.started(first, lease_until=30 * S, started_at=1 * S)
    owned.started(first, lease_until=30 * S, started_at=1 * S)  # a repeated start
    assert (owned.running, owned.urgent) == (1, 1)
    owned.drop("a")
    owned.drop("a")
    assert (len(owned), owned.running, owned.urgent) == (1, 0, 0)
    assert owned.of_task("task-a") is None
    assert owned.of_task("task-b") is second


def test_unstarted_come_newest_claim_first() -> None:
    owned = OwnedAttempts()
    _, running, _ = (hold(owned, name) for name in "abc")
    owned.started(running, lease_until=30 * S, started_at=0)
    assert [one.attempt_id for one in owned.unstarted_newest_first()] == ["c", "a"]


def test_lease_that_ran_out_is_due_once() -> None:
    owned = OwnedAttempts()
    hold(owned, "a", lease_until=10 * S)
    assert owned.due(10 * S - 1) == []
    assert owned.due(10 * S) == [("a", RevokeReason.LEASE_LOST)]
    assert owned.due(11 * S) == []


def test_extended_lease_is_due_at_its_new_end() -> None:
    owned = OwnedAttempts()
    one = hold(owned, "a", lease_until=10 * S)
    owned.extended(one, lease_until=20 * S)
    assert owned.due(15 * S) == []
    assert owned.due(20 * S) == [("a", RevokeReason.LEASE_LOST)]


def test_shortened_lease_is_due_at_its_new_end() -> None:
    """A running lease never reaches past the deadline: it may end before the reservation would have."""
    owned = OwnedAttempts()
    one = hold(owned, "a", lease_until=10 * S)
    owned.started(one, lease_until=4 * S, started_at=0)
    assert owned.due(4 * S) == [("a", RevokeReason.LEASE_LOST)]


def test_limits_are_watched_only_while_it_runs() -> None:
    owned = OwnedAttempts()
    one = hold(owned, "a", lease_until=100 * S, deadline_at=5 * S, attempt_timeout_ms=2000)
    assert owned.due(6 * S) == []
    owned.started(one, lease_until=100 * S, started_at=7 * S)
    assert owned.due(8 * S) == [("a", CancelReason.DEADLINE)]
    assert owned.due(9 * S) == [("a", CancelReason.ATTEMPT_TIMEOUT)]
    assert owned.due(50 * S) == []


def test_dropped_attempt_is_never_due() -> None:
    owned = OwnedAttempts()
    hold(owned, "a", is_running=True, deadline_at=1 * S)
    owned.drop("a")
    assert owned.due(100 * S) == []


def test_clock_never_runs_early() -> None:
    """A reading is older than the moment it is noted: the latest of them counts, until it is old itself."""
    clock = DatabaseClock()
    clock.sync(1_000 * S)
    first = clock.now_us()
    assert first >= 1_000 * S
    clock.sync(999 * S)  # came back late: says less than what is known
    assert clock.now_us() >= first
    clock.sync(2_000 * S)
    assert clock.now_us() >= 2_000 * S
