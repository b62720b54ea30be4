"""Calculates how many more tasks a worker can take."""

from typing import NamedTuple


class Capacity(NamedTuple):
    """The limits that a worker has announced in `hello` and `resize`."""

    total: int = 0
    reserve: int = 0
    normal_reserved_slots: int = 0

    @property
    def slots(self) -> int:
        return self.total - self.reserve

    def with_reserve_of_at_most(self, reserve_max: int) -> Capacity:
        reserve = min(self.reserve, reserve_max)
        return self._replace(total=self.slots + reserve, reserve=reserve)

    def free(self, owned: int) -> int:
        return max(0, self.total - owned)

    def excess(self, owned: int) -> int:
        return max(0, owned - self.total)

    def free_for_urgent(self, owned_urgent: int) -> int | None:
        if not self.normal_reserved_slots:
            return None
        return max(0, self.total - self.normal_reserved_slots - owned_urgent)

    def worth_claiming(self, owned: int) -> int:
        """Returns how many tasks to request. To save claims, it is 0 until at least half of the reserve is empty."""
        free = self.total - owned
        return free if free > 0 and 2 * free >= self.reserve else 0
