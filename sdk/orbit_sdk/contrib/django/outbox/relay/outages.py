"""Tells a relay's own failure to reach Orbit from a failure of what it sent.

All relays of a project share the outbox, so one that postpones an entry postpones it for the others too. A relay
that cannot reach Orbit therefore leaves its entries and commands due, and pauses instead.
"""

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.errors import BatchItemError, OrbitError, PermissionDenied, Unauthenticated

ATTEMPTS_BEFORE_PROBE = 3
_NO_TASK = "0" * 32


class Outage:
    """Records whether the relay has failed to reach Orbit in its current round."""

    def __init__(self, client: OrbitClient) -> None:
        self._client = client
        self._answers: bool | None = None
        self.is_detected = False

    def begin_round(self) -> None:
        self._answers, self.is_detected = None, False

    def explains(self, error: OrbitError | None, attempts: int) -> bool:
        """Return whether the error is due to an outage of this relay, and record it if so.

        Another relay might then have succeeded. `attempts` counts the failures of the entry or command.
        """
        if _is_unanswered(error):
            # A request can also fail for its content, as in a proxy's filter, and must not block those behind it.
            is_outage = attempts < ATTEMPTS_BEFORE_PROBE or not self._answers_other_requests()
        else:
            is_outage = isinstance(error, Unauthenticated | PermissionDenied)
        self.is_detected |= is_outage
        return is_outage

    def _answers_other_requests(self) -> bool:
        """Return whether Orbit answers a harmless read. It is asked at most once in a round."""
        if self._answers is None:
            self._answers = True
            try:
                self._client.get_task(_NO_TASK)
            except OrbitError as error:
                self._answers = not error.outcome_unknown
        return self._answers


def _is_unanswered(error: OrbitError | None) -> bool:
    """Return whether a request, or an item of a batch, failed without a decision by Orbit."""
    if isinstance(error, BatchItemError):
        return error.code in ("UNAVAILABLE", "BATCH_STOPPED")
    return error is not None and error.outcome_unknown
