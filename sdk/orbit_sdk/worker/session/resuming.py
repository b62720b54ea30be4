"""Resumes a session on a new connection, for `WorkerProtocol`.

Any message may have been lost with the previous connection. So `welcome` lists the attempts that the server has for the
session (its member `held`), and the worker compares that list with its own.
"""

from collections.abc import Mapping
from typing import Any

from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.handler_control import Host
from orbit_sdk.worker.session.late import LateWork
from orbit_sdk.worker.session.outgoing import Outgoing
from orbit_sdk.worker.session.slots import Slots


class Resumption:
    """Rebuilds the queues of outgoing items after one `welcome`."""

    def __init__(
        self, host: Host, slots: Slots, outgoing: Outgoing, late: LateWork, *, is_draining: bool, node_starts_next: bool
    ) -> None:
        self._host = host
        self._slots = slots
        self._outgoing = outgoing
        self._late = late
        self._is_draining = is_draining
        self._node_starts_next = node_starts_next

    def reconcile(self, held: Mapping[str, Mapping[str, Any]], greatest_offered_id: str, now: float) -> None:
        """Compare the worker's attempts with the server's list, `held`, and queue what must be resent."""
        outgoing = self._outgoing
        for queue in (outgoing.starts, outgoing.steps, outgoing.finishes, outgoing.releases):
            queue.clear()
        outgoing.finishes.extend(self._late.finishes)
        outgoing.steps.extend(report for report in self._late.steps if not report.is_pending)
        for attempt in self._late.running:
            attempt.renew_at = now
        successors = {attempt.successor for attempt in self._slots}  # Their start is resent with a `finish`.
        for attempt in list(self._slots):
            if attempt.phase is Phase.OFFERED:
                if attempt.attempt_id not in held or self._is_draining:
                    self._slots.remove(attempt)
            elif attempt.phase is Phase.STARTING:
                if attempt not in successors:
                    outgoing.starts.append(attempt)
            elif attempt.phase is Phase.RELEASING:
                if self._node_starts_next:
                    outgoing.releases.append(attempt)
                else:  # This node cannot release it, and the previous node may have done so already.
                    self._slots.remove(attempt)
            else:
                attempt.renew_at = now
                outgoing.steps.extend(attempt.step_reports)
                if attempt.phase is Phase.REPORTING:
                    attempt.finish_awaits_progress = False
                    outgoing.finishes.append(attempt)
        for attempt_id, item in held.items():
            if attempt_id in self._slots:
                continue
            if item["state"] == "RESERVED":
                outgoing.releases.append(Attempt(attempt_id, item["fencing_token"], {}))
            elif attempt_id > greatest_offered_id and self._node_starts_next:
                # Its started offer was lost with the connection. An expired lease would use one of its attempts.
                undelivered = Attempt(attempt_id, item["fencing_token"], {}, phase=Phase.RELEASING)
                self._slots.add(undelivered)
                outgoing.releases.append(undelivered)
            else:
                # This session started the attempt, and it may still be running. Its lease is left to expire.
                self._host.log_event("left_to_its_lease", attempt_id=attempt_id, task_id=item["task_id"])
