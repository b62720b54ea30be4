"""Varies the delay before a retry, in a way that both the server and the attempt's worker can compute."""

JITTER_RATIO = 0.2  # A delay varies by up to this fraction in either direction.
WITHOUT_JITTER = "8000"  # An attempt whose ID ends with this gets the unchanged delay.


def jitter_of(attempt_id: str) -> float:
    """Return a number from 0 to 1, from the random end of the ID. With 0.5, the delay does not change."""
    return int(attempt_id[-4:], 16) / 0x10000
