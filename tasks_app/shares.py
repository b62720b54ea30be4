"""Decides how much of a shared resource, such as threads or connections, one application may hold.

An application can use at most 75% of what the others leave: three units for each that stays free. One that holds
nothing may always take the last unit.
"""

from typing import Final

HELD_PER_FREE: Final = 3


def may_take(held: int, free: int) -> bool:
    return free > 0 and (held == 0 or held + 1 <= HELD_PER_FREE * (free - 1))
