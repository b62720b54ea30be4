"""Remembers why claims got fewer tasks than they asked for, and announces work as soon as that reason is gone.

For example, a finished task should cause a claim if its queue was at `max_running`, but not if the queue was empty.
"""

from tasks_app.domain.core.claims.values import ClaimOutcome, EmptyReason
from tasks_app.rules.attempt_items import Claimant
from tasks_app.runtime.hints import Hint
from tasks_app.states import Policy
from workers_app.claiming.scheduler import ClaimScheduler, ClaimTurn

_QUEUE_LIMIT_REASONS = (EmptyReason.QUEUE_LIMIT, EmptyReason.QUEUE_PAUSED, EmptyReason.KEY_LIMIT)


class LastClaims:
    def __init__(self, scheduler: ClaimScheduler) -> None:
        self._scheduler = scheduler
        self.backlogged_queues: set[str] = set()
        self.exhausted_queues: set[str] = set()
        self.limited_queues: set[str] = set()
        self.limited_applications: set[str] = set()
        self._queues_needing_free_slot: set[str] = set()  # A claim stopped at a task too slow to prefetch.
        self._queues_left_to_others: set[str] = set()

    def record(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        is_full = len(outcome.offers) == turn.limit
        ran_out_of_tasks = len(outcome.offers) < turn.limit and outcome.reason in (None, EmptyReason.NO_WORK)
        _set_included(self.backlogged_queues, turn.queue_ids, is_full)
        _set_included(self.exhausted_queues, turn.queue_ids, ran_out_of_tasks)
        _set_included(self._queues_left_to_others, turn.queue_ids, outcome.left_to_others)
        if outcome.needs_free_slot:
            self._queues_needing_free_slot.update(turn.queue_ids)
        self._record_limits(turn, outcome)

    def _record_limits(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        has_limits = not outcome.is_unlimited
        # A claim that got some tasks does not say why it got no more.
        may_be_any_limit = has_limits and 0 < len(outcome.offers) < turn.limit
        # A STRICT claim gives one reason for several queues. One may be empty while another is at its limit.
        may_be_queue_limit = has_limits and not outcome.offers and turn.claimant.policy is Policy.STRICT
        if may_be_any_limit or may_be_queue_limit or outcome.reason in _QUEUE_LIMIT_REASONS:
            self.limited_queues.update(turn.queue_ids)
        if may_be_any_limit or outcome.reason is EmptyReason.APPLICATION_LIMIT:
            self.limited_applications.add(turn.claimant.application_id)

    def record_failure(self, turn: ClaimTurn) -> None:
        """Forgets the queues' backlog, so that the server reads their events again."""
        self.backlogged_queues.difference_update(turn.queue_ids)

    def permit_freed(self, hint: Hint) -> None:
        if hint.queue_id in self.limited_queues:
            self.limited_queues.discard(hint.queue_id)
            self._scheduler.announce_work(queue_id=hint.queue_id)
        if hint.application_id in self.limited_applications:
            self.limited_applications.discard(hint.application_id)
            self._scheduler.announce_work(application_id=hint.application_id)
        if hint.resource_key:
            # The queues of a namespace share its resource keys, and perhaps no task waits for this one.
            self._scheduler.announce_work(namespace_id=hint.namespace_id, resource_key=True, is_certain=False)

    def slot_freed(self, claimant: Claimant) -> None:
        for queue_id in self._queues_needing_free_slot.intersection(claimant.queue_ids):
            self._queues_needing_free_slot.discard(queue_id)
            self._scheduler.announce_work(queue_id=queue_id)

    def shares_changed(self, claimant: Claimant) -> None:
        for queue_id in self._queues_left_to_others.intersection(claimant.queue_ids):
            self._queues_left_to_others.discard(queue_id)
            self._scheduler.announce_work(queue_id=queue_id)

    def worker_left(self, claimant: Claimant) -> None:
        """Lets others take this worker's share. Also resets its queues, which may have no other worker here."""
        self.shares_changed(claimant)
        self.exhausted_queues.difference_update(claimant.queue_ids)
        self.backlogged_queues.difference_update(claimant.queue_ids)


def _set_included(queues: set[str], queue_ids: tuple[str, ...], is_included: bool) -> None:
    if is_included:
        queues.update(queue_ids)
    else:
        queues.difference_update(queue_ids)
