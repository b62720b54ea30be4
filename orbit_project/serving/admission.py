"""Identifies callers, and throttles those that overload a node, so that others still get prompt responses.

The throttle runs on the event loop (docs/internals/decisions/server.md). Fair thread pools are not enough, because
running work competes for the GIL. Every caller may use the same *share* of one processor: each job delays its caller's
next one by its estimated cost divided by the share. A caller with too many waiting jobs is rejected, and under heavy
overload it is marked as *flooding*.

A *check* measures how late the event loop runs a timer, and `adjust_share` sets the share from that. It is infinite
while the loop is on time, or while a limit would protect no other tenant.

Workers' reports never wait, because leases keep running. Their cost delays the tenant's next claims instead. Sockets
are always read, because behind a proxy the next request on a connection may be another tenant's.

An unknown token is looked up once, in the share of the client's address. So invalid tokens use no application's share,
and an application's first request does not wait behind another's flood. A cached token is looked up again periodically,
so that a revoked one is soon treated as anonymous.
"""

import asyncio
import contextlib
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from hashlib import sha256
from typing import Final

from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.http.messages import Head
from tasks_app.observability.telemetry import TokenOwner
from tasks_app.runtime.overload import Load, Use
from tasks_app.runtime.threads import BoundedPool, PoolSaturated

CHECK_SECONDS: Final = 0.05
LATE_SECONDS: Final = 0.01  # A check is late if its timer is delayed by more than this.
VERY_LATE_SECONDS: Final = 0.04
# An overload takes two late checks within this many, so an occasional stall is none.
LATE_WINDOW_CHECKS: Final = 5
AVERAGE_SECONDS: Final = 2.5  # the time constant with which a caller's usage decays
REST_SECONDS_MAX: Final = 2.5  # the longest pause between two checks of an idle node
# Accounts expire by checks, not seconds, so that a server remembers its callers after a freeze.
RETENTION_CHECKS: Final = 200

# Shares are processor time in pool threads. The event loop spends about as much again on the same work.
HALF: Final = 0.5  # the largest share during an overload
SHARE_MIN: Final = 0.05
SHARE_OF_REFUSALS: Final = 0.04  # about what it costs the loop to read and refuse a flood; less than SHARE_MIN
SHARE_REGAINED: Final = 0.002  # with each check that is on time
FLOOD_WAITING: Final = 64  # requests waiting here or for a thread; a busy client with a connection pool has fewer
CREDIT_SECONDS: Final = 2.0  # a caller can save up this much time of its share, unless it is far over the share
COST_SECONDS_MIN: Final = 0.001
PAUSE_SECONDS_MAX: Final = 5.0  # the longest that one job can delay its caller's next job

Work = Callable[[], object]


class Kind(Enum):
    """A caller's kinds of work take turns, so that a flood of one kind cannot starve the others."""

    REQUEST = "request"
    LONG_POLL = "long_poll"
    HANDSHAKE = "handshake"
    CLAIM = "claim"


@dataclass(slots=True)
class _Account:
    """A caller's waiting work and its usage over about `AVERAGE_SECONDS`. Its claims have a separate account."""

    caller: str
    is_tenant: bool  # False if the caller is only a client's address
    seconds: float = 0.0  # processor time
    admitted: float = 0.0  # jobs that the throttle has let through
    done: float = 0.0  # jobs that have finished in threads
    idle_checks: int = 0  # since its last job
    flooding_checks: int = 0  # for how many more checks the caller counts as flooding
    next_at: float = -math.inf
    # The jobs of each kind, with their bodies' sizes. The kind that is next comes first.
    waiting: dict[Kind, dict[Work, int]] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None  # releases the next waiting job
    is_reported: bool = False  # whether its throttling was logged in this overload

    def is_within(self, share: float) -> bool:
        """Whether the caller uses less than `share`, and has no job waiting."""
        return self.timer is None and self.seconds < share * AVERAGE_SECONDS

    def spend(self, share: float, now: float, load: Load) -> None:
        """Charges a job's average cost by moving `next_at`, the earliest start of the next job. It charges in
        advance, because a whole flood of jobs could start before the first one's real cost is known.
        """
        if self.caller in load.flooding:
            share -= SHARE_OF_REFUSALS  # Its refusals come out of its share.
        # The average divides by the smaller count, because either can be too high. `admitted` includes running jobs,
        # whose time is not in `seconds` yet. `done` includes workers' reports, which are never admitted: their cost
        # must be charged to the claims.
        job_count = max(1.0, min(self.admitted, self.done))
        cost = max(COST_SECONDS_MIN, self.seconds / job_count)
        is_far_over_share = self.seconds >= 2 * share * AVERAGE_SECONDS
        # After a pause, `next_at` may lie up to `credit` seconds in the past, which lets several jobs start at once.
        credit = 0 if is_far_over_share else CREDIT_SECONDS
        self.next_at = max(self.next_at, now - credit) + min(cost / share, PAUSE_SECONDS_MAX)
        self.admitted += 1
        self.idle_checks = 0

    def take_next(self) -> Work | None:
        for kind in list(self.waiting):
            queue = self.waiting.pop(kind)
            # This moves the kind to the end, so that the kinds take turns.
            self.waiting[kind] = queue
            if queue:
                work = next(iter(queue))
                del queue[work]
                return work
        return None


class Throttle:
    def __init__(self, load: Load) -> None:
        self.load = load
        self.share = math.inf
        self._accounts: dict[tuple[Hashable, Use], _Account] = {}
        self._checks_on_time = LATE_WINDOW_CHECKS  # since the last late check; a server starts as calm
        self._work_arrived = asyncio.Event()

    def admit(
        self, caller: str, kind: Kind, work: Work, *, is_tenant: bool, body_bytes: int = 0
    ) -> Callable[[], object] | None:
        """Calls `work` now, or queues it and returns a function that cancels it. Raises PoolSaturated."""
        self._work_arrived.set()
        use = Use.RUNNING_TASKS if kind is Kind.CLAIM else Use.REQUESTS
        account = self._accounts.get((caller, use))
        if account is None:
            account = self._accounts[caller, use] = _Account(caller, is_tenant)
        now = time.monotonic()
        if account.timer is None and account.next_at <= now:
            account.spend(self.share, now, self.load)
            work()
            return None
        queue = account.waiting.setdefault(kind, {})
        # Only new requests and handshakes are rejected. Claims and reruns of long polls belong to accepted work.
        if kind in (Kind.REQUEST, Kind.HANDSHAKE) and _is_full(queue):
            if self.load.is_heavy:
                if not account.flooding_checks:
                    telemetry.flooding(caller)
                account.flooding_checks = RETENTION_CHECKS
            raise PoolSaturated("the caller is throttled")
        queue[work] = body_bytes
        telemetry.throttled(caller, kind.value, is_first=not account.is_reported)
        account.is_reported = True
        if account.timer is None:
            self._release_later(account)
        return lambda: queue.pop(work, None)

    def admit_claim(self, application_id: str, work: Work) -> None:
        self.admit(application_id, Kind.CLAIM, work, is_tenant=True)

    def _release_later(self, account: _Account) -> None:
        account.timer = asyncio.get_running_loop().call_at(account.next_at, self._release, account)

    def _release(self, account: _Account) -> None:
        account.timer = None
        work = account.take_next()
        if work is not None:
            account.spend(self.share, time.monotonic(), self.load)
            self._release_later(account)
            work()

    async def run(self, api_pool: BoundedPool) -> None:
        """Runs the checks, and pauses them while the node is idle. Throttling stops when this is cancelled."""
        try:
            while True:
                self._work_arrived.clear()
                began = time.monotonic()
                await asyncio.sleep(CHECK_SECONDS)
                self.adjust_share(time.monotonic() - began, queued=api_pool.stats().waiting)
                is_calm = self.share == math.inf and self._checks_on_time >= LATE_WINDOW_CHECKS
                if is_calm and not self._work_arrived.is_set():
                    await self._rest()
        finally:
            self.share = math.inf
            self._publish()

    async def _rest(self) -> None:
        began = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(REST_SECONDS_MAX):
                await self._work_arrived.wait()
        seconds = min(time.monotonic() - began, REST_SECONDS_MAX)
        self._update_usage(decay=math.exp(-seconds / AVERAGE_SECONDS), checks=int(seconds / CHECK_SECONDS))

    def adjust_share(self, seconds: float, *, queued: int = 0) -> None:
        """Raises the share slowly while the loop is on time. In an overload, halves it for each `VERY_LATE_SECONDS` of
        delay, but not below the tenants' equal share, to which a flood drops it at once.

        `seconds` have passed since the last check, and `queued` requests wait for a thread.
        """
        self._update_usage(decay=math.exp(-min(seconds, AVERAGE_SECONDS) / AVERAGE_SECONDS))
        is_late = seconds > CHECK_SECONDS + LATE_SECONDS
        is_overloaded = is_late and self._checks_on_time < LATE_WINDOW_CHECKS
        self._checks_on_time = 0 if is_late else self._checks_on_time + 1
        tenants = {caller for (caller, _), account in self._accounts.items() if account.is_tenant}
        equal_share = max(SHARE_MIN, HALF / max(1, len(tenants)))
        if not is_overloaded:
            share = self.share + SHARE_REGAINED
        elif queued + self._count_delayed_jobs() >= FLOOD_WAITING:
            share = equal_share
        else:
            halvings = (seconds - CHECK_SECONDS) // VERY_LATE_SECONDS
            share = min(self.share, HALF) * 0.5**halvings
        has_recovered = share >= 1  # A whole processor is no limit for one Python process.
        if self._would_limit_help(tenants, equal_share) and not has_recovered:
            self.share = max(share, equal_share)
        else:
            self.share = math.inf
        self._publish()

    def _count_delayed_jobs(self) -> int:
        return sum(len(queue) for account in self._accounts.values() for queue in account.waiting.values())

    def _would_limit_help(self, tenants: set[Hashable], equal_share: float) -> bool:
        """Whether there is a tenant within its share to protect, and another caller to protect it from."""
        busy = {caller for (caller, _), account in self._accounts.items() if not account.is_within(equal_share)}
        quiet_tenants = tenants - busy
        has_other_caller = len(tenants | busy) > 1  # another tenant, or a busy client without a token
        return bool(quiet_tenants) and has_other_caller

    def _publish(self) -> None:
        """Tells the pools and loops, through `load`, whom to hold back."""
        self.load.is_heavy = self.share < HALF
        accounts = []
        if self.load.is_heavy:
            accounts = [account for (_, use), account in self._accounts.items() if use is Use.REQUESTS]
        self.load.throttled = frozenset(account.caller for account in accounts if not account.is_within(self.share))
        self.load.flooding = frozenset(account.caller for account in accounts if account.flooding_checks)

    def _update_usage(self, *, decay: float, checks: int = 1) -> None:
        """Ages the accounts, drops the idle ones, and adds the processor time that the pools have measured."""
        for name, account in list(self._accounts.items()):
            account.seconds *= decay
            account.admitted *= decay
            account.done *= decay
            account.idle_checks += checks
            account.flooding_checks = max(0, account.flooding_checks - checks)
            if self.share == math.inf:
                account.is_reported = False
            if account.idle_checks > RETENTION_CHECKS and account.timer is None:
                del self._accounts[name]
        while self.load.processor_times:
            caller, use, seconds = self.load.processor_times.popleft()
            if payer := self._accounts.get((caller, use)):
                payer.seconds += seconds
                payer.done += 1


def _is_full(queue: dict[Work, int]) -> bool:
    return len(queue) >= server_limits.THROTTLED_MAX or sum(queue.values()) > server_limits.THROTTLED_BYTES_MAX


class Callers:
    """Caches which application each token belongs to. Use it only from the event loop. `owner_of` runs in `pool`, and
    returns None for an invalid token.
    """

    def __init__(self, pool: BoundedPool, owner_of: Callable[[str], TokenOwner | None]) -> None:
        self._pool = pool
        self._owner_of = owner_of
        self._cache: OrderedDict[bytes, tuple[TokenOwner, float]] = OrderedDict()
        self._pending_lookups: dict[bytes, list[Callable[[TokenOwner | None], None]]] = {}

    def identify(self, head: Head, callback: Callable[[TokenOwner | None], None]) -> None:
        """Calls back now or after a lookup. Raises PoolSaturated if the address has too many lookups waiting."""
        address = head.caller.address
        scheme, _, token = (head.header("authorization") or "").partition(" ")
        if scheme.lower() != "bearer" or not token:
            callback(None)
            return
        digest = sha256(token.encode("latin-1")).digest()
        if digest in self._cache:
            self._cache.move_to_end(digest)
            owner, stale_at = self._cache[digest]
            if stale_at <= time.monotonic() and digest not in self._pending_lookups:
                # The lookup counts against no share, or the holder of a stolen token could block it by filling its own.
                with contextlib.suppress(PoolSaturated):
                    self._look_up(token, digest, key=None)
            callback(owner)
        else:
            if digest not in self._pending_lookups:
                self._look_up(token, digest, key=address)
            self._pending_lookups[digest].append(callback)

    def _look_up(self, token: str, digest: bytes, *, key: str | None) -> None:
        future = asyncio.wrap_future(self._pool.submit(partial(self._owner_of, token.strip()), key=key))
        self._pending_lookups[digest] = []
        future.add_done_callback(partial(self._on_lookup_done, digest))

    def _on_lookup_done(self, digest: bytes, future: asyncio.Future[TokenOwner | None]) -> None:
        owner, _ = self._cache.pop(digest, (None, 0))
        if (error := future.exception()) is None:
            owner = future.result()
        else:
            telemetry.caller_unknown(error)  # the request itself will get the database error
        if owner is not None:
            self._cache[digest] = owner, time.monotonic() + server_limits.CALLER_CACHE_SECONDS
            if len(self._cache) > server_limits.CALLERS_KNOWN_MAX:
                self._cache.popitem(last=False)
        for callback in self._pending_lookups.pop(digest):
            callback(owner)
