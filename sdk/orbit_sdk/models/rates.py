"""Reads and writes a start rate as text, such as `100/1m`."""

import re

from orbit_sdk.models.queues import StartRate

RATE_FORM = "STARTS/PERIOD with the unit ms, s, m, h or d (such as 5/s or 100/10m)"
_UNIT_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_RATE = re.compile(r"(?P<starts>\d{1,18})/(?P<count>\d{1,18})?(?P<unit>ms|[smhd])", re.ASCII)


def read_rate(text: str) -> StartRate | None:
    """Return None if the text has another form. The ranges are not checked."""
    match = _RATE.fullmatch(text.strip())
    if match is None:
        return None
    return StartRate(int(match["starts"]), int(match["count"] or 1) * _UNIT_MS[match["unit"]])


def rate_text(rate: StartRate | None) -> str | None:
    if rate is None:
        return None
    unit = next(unit for unit, unit_ms in _UNIT_MS.items() if rate.per_ms % unit_ms == 0)
    return f"{rate.starts}/{rate.per_ms // _UNIT_MS[unit]}{unit}"
