"""Converts the usual unambiguous spellings of a time to RFC 3339."""

import re

_TIME = re.compile(
    r"""
    (?P<year>\d{4}) [-/] (?P<month>\d\d?) [-/] (?P<day>\d\d?)
    (?: (?:T|\s+) (?P<hour>\d\d?) : (?P<minute>\d\d) (?: : (?P<second>\d\d) (?: [.,] (?P<fraction>\d+) )? )? )?
    \s* (?: (?P<utc>Z|UTC|GMT) | (?P<offset_hours>[+-]\d\d) (?: :? (?P<offset_minutes>\d\d) )? )?
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)


def as_rfc3339(text: str) -> str:
    """Rewrite a time such as `2026-12-27 08:30 +0100`. Unrecognized text is returned as is, for the parser to refuse.

    A date without a time is also returned as is, and a missing time zone stays missing. Digits beyond microseconds
    (PowerShell writes seven) are dropped.
    """
    match = _TIME.fullmatch(text.strip())
    if match is None:
        return text
    date = f"{match['year']}-{match['month']:0>2}-{match['day']:0>2}"
    if match["hour"] is None:
        return text
    time = f"{match['hour']:0>2}:{match['minute']}:{match['second'] or '00'}"
    fraction = f".{match['fraction'][:6]}" if match["fraction"] else ""
    zone = "Z" if match["utc"] else ""
    if match["offset_hours"]:
        zone = f"{match['offset_hours']}:{match['offset_minutes'] or '00'}"
    return f"{date}T{time}{fraction}{zone}"
