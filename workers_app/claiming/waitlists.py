"""Groups connections into waitlists, so that ten identical workers do not each query an empty queue.

A connection is a *member* of its waitlists while it is registered, and *joins* them while it has a request. A waitlist
is *unpolled* if it may have work, but all its waiting connections are paced.

The *round robin* gives turns to applications and their sets of queues. After a change to a waitlist, its `refresh`
records which of them can claim.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from typing import Literal

from tasks_app.rules.attempt_items import Claimant
from tasks_app.states import Policy
from workers_app.claiming.pacing import Pacer
from workers_app.claiming.rounds import (
    Announced,
    Application,
    ApplicationRoundRobin,
    Connection,
    Membership,
    RequestState,
    Waitlist,
    WaitlistKey,
)

# What an announcement of work can name: a kind of object, and its ID.
Location = tuple[Literal["queue", "namespace", "application"], str]


class Waitlists:
    def __init__(self, round_robin: ApplicationRoundRobin, pacer: Pacer, *, suspended_max: int) -> None:
        self._round_robin = round_robin
        self._pacer = pacer
        self._suspended_max = suspended_max  # Beyond this many suspended waitlists, one is resumed early.
        self._by_key: dict[WaitlistKey, Waitlist] = {}
        self._by_location: dict[Location, dict[Waitlist, None]] = {}
        self._paced: dict[Connection, None] = {}
        self._tickets = count(1)  # A ticket numbers a request in the order of arrival, across all waitlists.
        self.suspended: OrderedDict[Waitlist, None] = OrderedDict()  # least recently used first

    def add_member(self, application: Application, claimant: Claimant, *, is_silent: bool = False) -> Membership:
        """Returns the claimant's waitlists, and keeps them until `remove_member`.

        Each queue has its own, except under STRICT, where one claim covers all of a worker's queues. Such a worker has
        a second waitlist for the times when it has no slot for an urgent task.
        """
        handler_refs = frozenset(claimant.handler_refs)  # The keys share this set, because it may have thousands.

        def add_to(queue_ids: tuple[str, ...], *, takes_urgent: bool) -> Waitlist:
            namespace_id, resource_keys = claimant.namespace_id, claimant.resource_keys
            key = WaitlistKey(namespace_id, queue_ids, handler_refs, resource_keys, takes_urgent, is_silent)
            waitlist = self._get_or_create(application, key)
            waitlist.member_count += 1
            return waitlist

        if claimant.policy == Policy.STRICT:
            all_queues = tuple(sorted(claimant.queue_ids))
            return Membership(
                for_any_task=(add_to(all_queues, takes_urgent=True),),
                for_normal_tasks=(add_to(all_queues, takes_urgent=False),),
            )
        distinct_queues = dict.fromkeys(claimant.queue_ids)
        return Membership(for_any_task=tuple(add_to((queue_id,), takes_urgent=True) for queue_id in distinct_queues))

    def remove_member(self, membership: Membership) -> None:
        for waitlist in (*membership.for_any_task, *membership.for_normal_tasks):
            waitlist.member_count -= 1
            if not waitlist.member_count:
                self._delete(waitlist)

    def _get_or_create(self, application: Application, key: WaitlistKey) -> Waitlist:
        waitlist = self._by_key.get(key)
        if waitlist is None:
            queue = self._round_robin.queue(application, (key.namespace_id, key.queue_ids))
            queue.waitlist_count += 1
            waitlist = self._by_key[key] = Waitlist(key, queue, self._pacer.pacing)
            for location in _locations_of(waitlist):
                self._by_location.setdefault(location, {})[waitlist] = None
        return waitlist

    def _delete(self, waitlist: Waitlist) -> None:
        self._resume(waitlist)
        del self._by_key[waitlist.key]
        for location in _locations_of(waitlist):
            del self._by_location[location][waitlist]
            if not self._by_location[location]:
                del self._by_location[location]
        queue = waitlist.queue
        queue.waitlist_count -= 1
        if not queue.waitlist_count:
            del queue.application.queues[queue.key]

    def join(self, connection: Connection) -> None:
        is_paced = self._pacer.is_paced(connection)
        connection.state = RequestState.PACED if is_paced else RequestState.WAITING
        connection.waitlists = connection.eligible_waitlists
        ticket = next(self._tickets)
        if is_paced:
            self._paced[connection] = None
        for waitlist in connection.waitlists:
            tickets = waitlist.paced if is_paced else waitlist.waiting
            tickets[connection] = ticket
            if waitlist.is_suspended:  # It is in use, so `suspend` should choose another one to resume early.
                self.suspended.move_to_end(waitlist)
        self._round_robin.refresh(connection.waitlists)

    def leave(self, connection: Connection) -> None:
        waitlists, connection.waitlists = connection.waitlists, ()
        self._paced.pop(connection, None)
        for waitlist in waitlists:
            waitlist.waiting.pop(connection, None)
            waitlist.paced.pop(connection, None)
        self._round_robin.refresh(waitlists)

    def rejoin(self, connection: Connection) -> None:
        self.leave(connection)
        self.join(connection)

    def of_queue(self, queue_id: str) -> Iterable[Waitlist]:
        return self._by_location.get(("queue", queue_id), {})

    def unpolled(self) -> list[Waitlist]:
        with_paced = {waitlist for connection in self._paced for waitlist in connection.waitlists}
        return [waitlist for waitlist in with_paced if not waitlist.is_suspended and waitlist.first() is None]

    def suspend(self, waitlist: Waitlist) -> None:
        """Stops a waitlist's turns. The caller must then pass it to the round robin's `refresh`."""
        waitlist.is_suspended = True
        waitlist.claims_that_left_tasks = 0
        self.suspended[waitlist] = None
        if len(self.suspended) > self._suspended_max:
            least_recently_used = next(iter(self.suspended))
            self._resume(least_recently_used)
            self._round_robin.refresh([least_recently_used])

    def announce_work(
        self, locations: Sequence[Location], *, handler_ref: int | None, resource_key: bool, is_certain: bool
    ) -> None:
        """Resumes the waitlists that are in all of `locations` and could run the task. Put the narrowest first.

        `is_certain` is false if there only may be work, so that the next claim is speculative.
        """
        candidates = self._by_location.get(locations[0], {}) if locations else self._by_key.values()
        for waitlist in tuple(candidates):
            if waitlist.is_aware_of_work:  # This is common, because a batch announces each of its tasks.
                continue
            if handler_ref is not None and handler_ref not in waitlist.key.handler_refs:
                continue
            if resource_key and not waitlist.key.resource_keys:
                continue
            if not set(locations).issubset(_locations_of(waitlist)):
                continue
            if is_certain:
                waitlist.announced_since_claim = Announced.CERTAIN_WORK
                waitlist.expects_work = True
            elif waitlist.announced_since_claim is Announced.NOTHING:
                waitlist.announced_since_claim = Announced.POSSIBLE_WORK
            self._resume(waitlist)
            self._round_robin.refresh([waitlist])

    def begin_cycle(self) -> None:
        suspended = tuple(self.suspended)
        for waitlist in suspended:
            self._resume(waitlist)
        self._round_robin.refresh(suspended)
        for connection in tuple(self._paced):
            self.rejoin(connection)

    def _resume(self, waitlist: Waitlist) -> None:
        waitlist.is_suspended = False
        self.suspended.pop(waitlist, None)


def _locations_of(waitlist: Waitlist) -> Iterator[Location]:
    """Yields where announcements reach the waitlist. Silent workers get none, so that others claim first."""
    if waitlist.key.is_silent:
        return
    for queue_id in waitlist.key.queue_ids:
        yield "queue", queue_id
    yield "namespace", waitlist.key.namespace_id
    yield "application", waitlist.queue.application.name


class PendingRequests:
    """Limits how many requests for tasks are waiting or running (`ORBIT_CLAIM_PENDING`).

    At the limit, a new request displaces one that cannot be served now. An unqueued request waits at least until the
    next cycle, and then goes before all newer ones, so that none starves.

    A connection has at most one request, so it stands for its request here.
    """

    def __init__(self, waitlists: Waitlists, pacer: Pacer, *, pending_max: int) -> None:
        self._waitlists = waitlists
        self._pacer = pacer
        self._pending_max = pending_max
        self.pending: dict[Connection, None] = {}  # oldest first
        self.unqueued: OrderedDict[Connection, int] = OrderedDict()  # with the cycle in which it was unqueued

    def add(self, connection: Connection) -> None:
        if not self._is_unqueued_request_due() and self._make_room():
            self._admit(connection)
        else:
            self._turn_away(connection)

    def admit_unqueued(self) -> None:
        while self._is_unqueued_request_due() and self._make_room():
            connection, _cycle = self.unqueued.popitem(last=False)
            self._admit(connection)

    def withdraw(self, connection: Connection) -> None:
        if connection.state is RequestState.RUNNING:
            return
        self._waitlists.leave(connection)
        self.pending.pop(connection, None)
        self.unqueued.pop(connection, None)
        connection.state = RequestState.IDLE

    def complete(self, connection: Connection) -> None:
        self.pending.pop(connection, None)
        connection.state = RequestState.IDLE

    def _is_unqueued_request_due(self) -> bool:
        if not self.unqueued:
            return False
        oldest_cycle = next(iter(self.unqueued.values()))
        return oldest_cycle < self._pacer.cycle

    def _make_room(self) -> bool:
        if len(self.pending) < self._pending_max:
            return True
        blocked = next((connection for connection in self.pending if _is_blocked(connection)), None)
        if blocked is None:
            return False
        self.withdraw(blocked)
        self._turn_away(blocked)
        return True

    def _admit(self, connection: Connection) -> None:
        self.pending[connection] = None
        self._waitlists.join(connection)

    def _turn_away(self, connection: Connection) -> None:
        connection.state = RequestState.UNQUEUED
        self.unqueued[connection] = self._pacer.cycle


def _is_blocked(connection: Connection) -> bool:
    """Whether a request cannot be served now, so that a new one may displace it."""
    if connection.state is RequestState.RUNNING:
        return False
    is_paced = connection.state is RequestState.PACED
    can_be_served = any(waitlist.serves(paced=is_paced) for waitlist in connection.waitlists)
    return connection.application.is_throttled or not can_be_served
