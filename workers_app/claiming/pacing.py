"""Limits a connection's speculative claims in each cycle, so that idle workers do not poll constantly."""

from workers_app.claiming.rounds import Connection, Pacing, Waitlist


class Pacer:
    def __init__(self, pacing: Pacing, *, cycle_seconds: float, claims_per_cycle: int) -> None:
        self.pacing = pacing
        self.cycle = 0
        self._cycle_seconds = cycle_seconds
        self._claims_per_cycle = claims_per_cycle
        self._cycle_began: float | None = None

    def advance(self, now: float) -> bool:
        """Moves to the cycle that contains `now`, and returns whether that is a new one."""
        if self._cycle_began is None:
            self._cycle_began = now
        cycles = int((now - self._cycle_began) // self._cycle_seconds)
        if cycles < 1:
            return False
        self._cycle_began += cycles * self._cycle_seconds
        self.cycle += cycles
        return True

    @property
    def next_cycle_at(self) -> float | None:
        if self._cycle_began is None:
            return None
        return self._cycle_began + self._cycle_seconds

    def is_speculative(self, connection: Connection, waitlist: Waitlist) -> bool:
        if self.pacing is Pacing.LITERAL:
            return True
        return not (waitlist.expects_work or connection.has_backlog)

    def is_paced(self, connection: Connection) -> bool:
        if connection.speculative_claims_cycle != self.cycle or connection.speculative_claims < self._claims_per_cycle:
            return False
        return self.pacing is Pacing.LITERAL or not connection.has_backlog

    def count_speculative_claim(self, connection: Connection) -> None:
        if connection.speculative_claims_cycle != self.cycle:
            connection.speculative_claims_cycle = self.cycle
            connection.speculative_claims = 0
        connection.speculative_claims += 1

    def use_up_claims(self, connection: Connection) -> None:
        connection.speculative_claims_cycle = self.cycle
        connection.speculative_claims = self._claims_per_cycle
