"""Tells a relay's own failure to reach Orbit from a failure of what it sent.

All relays of a project share the outbox, so one that postpones an entry postpones it for the others too. A relay
that cannot reach Orbit therefore leaves its entries and commands due, and pauses instead.

Such a failure is an *outage*. A rejected credential counts as one, because other relays may have a valid one. A *probe*
is a harmless read that shows whether Orbit answers at all.
"""

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.errors import BatchItemError, OrbitError, PermissionDenied, Unauthenticated

# Until an entry or command has failed this often, an unanswered request counts as an outage without a probe.
ATTEMPTS_BEFORE_PROBE = 3
_NO_TASK = "0" * 32  # a well-formed ID that no task has


class Outage:
    """Records whether the relay has failed to reach Orbit in its current round."""

    def __init__(self, client: OrbitClient) -> None:
        self._client = client
        self._probe_was_answered: bool | None = None  # None until this round has sent a probe
        self.is_detected = False

    def begin_round(self) -> None:
        self._probe_was_answered, self.is_detected = None, False

    def explains(self, error: OrbitError | None, attempts: int) -> bool:
        """Return whether the error is due to an outage of this relay, and record it if so.

        `attempts` counts the failures of the entry or command that was sent.
        """
        if _is_unanswered(error):
            # A request can also go unanswered because of its content, as when a proxy filters it. If that counted as an
            # outage, the entry would stay due and block those behind it. So repeated failures are checked with a probe.
            is_outage = attempts < ATTEMPTS_BEFORE_PROBE or not self._answers_other_requests()
        else:
            is_outage = isinstance(error, Unauthenticated | PermissionDenied)
        self.is_detected |= is_outage
        return is_outage

    def _answers_other_requests(self) -> bool:
        """Return whether Orbit answers a harmless read. It is asked at most once in a round."""
        if self._probe_was_answered is None:
            self._probe_was_answered = True
            try:
                self._client.get_task(_NO_TASK)
            except OrbitError as error:  # NotFound, the expected error, is an answer.
                self._probe_was_answered = not error.outcome_unknown
        return self._probe_was_answered


def _is_unanswered(error: OrbitError | None) -> bool:
    """Return whether a request, or an item of a batch, failed without a decision by Orbit."""
    if isinstance(error, BatchItemError):
        return error.code in ("UNAVAILABLE", "BATCH_STOPPED")
    return error is not None and error.outcome_unknown
