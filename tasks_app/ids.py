"""Creates ids: 32 lower-case hex digits, time-ordered (UUIDv7, RFC 9562) so that inserts go to the end of an index."""

import os
import re
import threading

NO_ID = "0" * 32  # It is never issued, so no object has it.
LEAD_US = 2_000_000  # The time in an id is at most this far ahead of the clock (see `new_id`).
_TIME_DIGITS = 16  # The rest of an id is random.
_ID = re.compile(r"[0-9a-f]{32}", re.ASCII)
_lock = threading.Lock()
_last = 0
_random_words: list[int] = []
os.register_at_fork(after_in_child=_random_words.clear)


def is_id(text: object) -> bool:
    return isinstance(text, str) and _ID.fullmatch(text) is not None


def new_id(at_us: int) -> str:
    """Callers pass the database's time, so that the ids of all servers sort by one clock."""
    global _last
    stamp = at_us * 4096 // 1000  # in 4096ths of a millisecond
    with _lock:
        # A stamp that is not after the last one is raised, so that ids increase. That stops at a gap of one second:
        # otherwise a clock that was once far ahead would put all later ids in the future.
        if 0 <= _last - stamp <= 1000 * 4096:
            stamp = _last + 1
        _last = stamp
    random_bits = _random_word() & ((1 << 62) - 1)
    # 48 bits of milliseconds, the version (7), 12 bits of the fraction, the variant (0b10) and 62 random bits.
    value = ((stamp >> 12) % (1 << 48)) << 80 | 0x7 << 76 | (stamp & 0xFFF) << 64 | 0b10 << 62 | random_bits
    return f"{value:032x}"


def _random_word() -> int:
    """Reads the system's random bits in bulk, because each read lets other threads take the GIL."""
    with _lock:
        if not _random_words:
            _random_words.extend(memoryview(os.urandom(4096)).cast("Q"))
        return _random_words.pop()


def id_floor(at_us: int) -> str:
    """The smallest id that `new_id` can make at `at_us`: a bound for ranges over primary keys."""
    stamp = at_us * 4096 // 1000
    return f"{(stamp >> 12) << 80 | 0x7 << 76 | (stamp & 0xFFF) << 64:032x}"


def masked(identity: str, digit: str) -> str:
    """Keeps an id's time and fills its random part with `digit`, for a cursor that must not reveal the id."""
    return identity[:_TIME_DIGITS].ljust(len(identity), digit)


def time_of(identity: str) -> int:
    return int(identity[:12], 16) * 1000
