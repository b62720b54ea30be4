"""How a relay reaches Orbit. The SDK's relay uses HTTP, and a server calls its own domain."""

import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Sequence

from .pruning import Release
from .rows import Answer, Row, Sender, Status, Unsendable

FIRST_DELAY_SECONDS = 1.0
LONGEST_DELAY_SECONDS = 60.0


class Orbit(ABC):
    is_unreachable = False  # A failure to reach Orbit ends the current round.

    def deliver(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        """Return an answer for each row. If one row fails the whole request, send them one by one.

        Once a row must be tried again, the later ones are not sent, because they could overtake it.
        """
        try:
            return self._answers(sender, rows) if rows else []
        except Unsendable as error:
            if len(rows) == 1:
                return [error.answer]
        answers: list[Answer] = []
        for row in rows:
            may_overtake = bool(answers) and not answers[-1].is_final
            answers += [Answer(Status.WAITING)] if may_overtake else self.deliver(sender, [row])
        return answers

    def _answers(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        answers = self._request(sender, rows)
        for index, row in enumerate(rows):
            if row.request is not None and answers[index].code == "IDEMPOTENCY_CONFLICT":
                request = self.with_aliases(row.request)
                if request is not None:
                    (answers[index],) = self._request(sender, [row._replace(request=request)])
        return answers

    def with_aliases(self, request: str) -> str | None:
        """Return the request with the former names of its task, or None if none are known. Entries do not have them."""
        return None

    def backoff_seconds(self, answer: Answer, attempts: int) -> float | None:
        """Return how long a row waits after failing. It is None in an outage, because another relay may succeed."""
        if answer.status == Status.UNANSWERED and self._is_outage(attempts):
            return None
        longest = min(LONGEST_DELAY_SECONDS, FIRST_DELAY_SECONDS * 2.0 ** min(attempts - 1, 32))
        return max(longest * random.uniform(0.5, 1), answer.retry_after_ms / 1000)  # noqa: S311 (not a secret)

    @abstractmethod
    def _request(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        """Send the rows in one request. Raises Unsendable if one of them may have made the whole request fail."""

    @abstractmethod
    def _is_outage(self, attempts: int) -> bool:
        """Whether a row went unanswered because of an outage, and not because of its content."""

    @abstractmethod
    def has_ended(self, task_id: str) -> bool:
        """Whether a sensitive task has ended, so that its arguments can be erased from the outbox."""

    @abstractmethod
    def release(self, keys: Sequence[str]) -> Release:
        """Ask which of these idempotency keys' tasks Orbit no longer keeps."""

    @abstractmethod
    def log(self, level: int, text: str) -> None: ...

    def report_refusal(self, entry_id: int, key: str, answer: Answer) -> None:
        self.log(logging.ERROR, f"Orbit refused the outbox entry {entry_id} ({key}): {answer.code}: {answer.message}")

    def report_delay(self, answer: Answer) -> None:
        """Warn that entries keep failing."""
        reason = f"{answer.code}: {answer.message}"
        self.log(logging.WARNING, f"Outbox entries cannot be sent yet, and will be retried: {reason}")
