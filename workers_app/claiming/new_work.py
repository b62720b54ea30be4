"""Lets a transaction that accepts tasks also claim them for a waiting worker.

That transaction runs in an API thread, but only the event loop may ask the scheduler for a turn.
"""

import asyncio
from concurrent.futures import Future, wait

from tasks_app.domain.core.submission.immediate_claim import GrantedClaim
from workers_app.claiming.dispatcher import Dispatcher

ANSWER_SECONDS_MAX = 0.02  # A busy event loop must not keep a submit's transaction open.


class ClaimsForNewWork:
    """Create it in the event loop, and call it from the threads that accept tasks."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._loop = asyncio.get_running_loop()

    def __call__(self, queue_id: str, handler_ref: int) -> GrantedClaim | None:
        # Only a queue that has run out of tasks can have a waiting worker.
        if not self._dispatcher.has_run_out(queue_id):
            return None
        answer: Future[GrantedClaim | None] = Future()
        self._loop.call_soon_threadsafe(self._answer, answer, queue_id, handler_ref)
        wait([answer], ANSWER_SECONDS_MAX)
        if answer.cancel():  # This succeeds only if the event loop has not begun to answer.
            return None
        return answer.result()

    def _answer(self, answer: Future[GrantedClaim | None], queue_id: str, handler_ref: int) -> None:
        if not answer.set_running_or_notify_cancel():
            return
        granted = None
        try:
            if claim := self._dispatcher.claim_for_new_work(queue_id, handler_ref):
                request, outcome = claim
                granted = GrantedClaim(
                    request, lambda claimed: self._loop.call_soon_threadsafe(outcome.set_result, claimed)
                )
        finally:
            answer.set_result(granted)
