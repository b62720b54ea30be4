"""Fair shares: how much one application may hold of a shared resource (threads, places in a queue, connections).

An application that holds some must leave a part free for others; one that holds nothing may take the last one. So one
application alone gets three quarters, a second one three quarters of the rest, and so on.
"""

from typing import Final

HELD_PER_FREE: Final = 3


def may_take(held: int, free: int) -> bool:
    """Whether a holder of `held` may take one more while `free` are left: at most three times what stays free."""
    return free > 0 and (held == 0 or held + 1 <= HELD_PER_FREE * (free - 1))
