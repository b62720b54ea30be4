"""Computes how long to wait before the next try."""

from __future__ import annotations

import random


def jittered(failures: int, *, first: float, longest: float) -> float:
    """The delay after the n-th failure in a row (n ≥ 1): doubling, capped, and random within its upper half, so that
    many clients do not come back together."""
    ceiling = min(longest, first * 2.0 ** min(failures - 1, 32))
    return ceiling * random.uniform(0.5, 1)  # noqa: S311 (not a secret)
