"""Maps Django's priorities, −100 to 100, to levels: −9 to 9 under STRICT, and 0 to 9 under AGED.

The steps are finest near 0, because projects mostly use small numbers. Under AGED, the default is level 1, which leaves
level 0 for negative priorities. If the policy is not known, the default stays at 0: under STRICT, level 1 would always
outrank the default of every other client.
"""

from bisect import bisect_right

from orbit_sdk.contract.limits import AGED_PRIORITY_MAX
from orbit_sdk.states import Policy

_LEVEL_STARTS = (1, 2, 5, 10, 20, 30, 50, 75, 95)  # the Django priority at which each level from 1 to 9 begins
_AGED_DEFAULT = 1


def orbit_priority(priority: int, policy: Policy | None) -> int:
    level = bisect_right(_LEVEL_STARTS, abs(priority))
    if policy is Policy.STRICT:
        return level if priority >= 0 else -level
    if priority > 0:
        return max(level, _AGED_DEFAULT + 1)  # A positive priority must outrank the default.
    return _AGED_DEFAULT if priority == 0 and policy is Policy.AGED else 0


def possible_levels(priority: int) -> list[int]:
    """Return every level that a stored task with this priority can have, whichever process or release enqueued it."""
    linear = round(priority * AGED_PRIORITY_MAX / 100)  # the mapping of earlier releases
    current = [orbit_priority(priority, policy) for policy in (*Policy, None)]
    # Earlier releases used `linear` under STRICT, and otherwise raised it to at least 0.
    return list(dict.fromkeys([max(0, linear), linear, *current]))
