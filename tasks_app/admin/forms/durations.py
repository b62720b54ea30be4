"""Displays durations, and reads them as the site displays them in any language or as people type them."""

import re
import unicodedata
from fractions import Fraction
from typing import Any, Final

from django import forms
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms import fields

_UNIT_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_UNIT_NAMES: Final = {
    7 * _UNIT_MS["d"]: "w week weeks 周",
    _UNIT_MS["d"]: "d day days 天",
    _UNIT_MS["h"]: "h hr hrs hour hours 小时",
    _UNIT_MS["m"]: "m min mins minute minutes 分 分钟",
    _UNIT_MS["s"]: "s sec secs second seconds 秒 秒钟",
    _UNIT_MS["ms"]: "ms millisecond milliseconds 毫秒",
}
_MS_BY_NAME: Final = {name: ms for ms, names in _UNIT_NAMES.items() for name in names.split()}
# A number and its unit. The number has at most two decimals, because many people write a thousand as 1.000.
_PART: Final = r"([0-9]{1,15}(?:\.[0-9]{1,2})?)\s*([^\W\d]+)"
# A plan's interval is displayed as "every 5 minutes".
_DURATION: Final = re.compile(rf"(?:every|每)?\s*(?:{_PART}[,\s]*)+")


def parse_ms(text: str) -> int | None:
    """Reads `15 min`, `1H`, `1h 30m` or `1.5 days`. Returns None for anything but whole milliseconds."""
    text = unicodedata.normalize("NFKC", text).strip().lower()
    parts = re.findall(_PART, text)
    if not _DURATION.fullmatch(text) or any(unit not in _MS_BY_NAME for _count, unit in parts):
        return None
    ms = sum(Fraction(count) * _MS_BY_NAME[unit] for count, unit in parts)
    return int(ms) if ms.denominator == 1 else None


def short_duration(ms: int) -> str:
    count, unit = in_largest_unit(ms)
    return f"{count}{unit}"


def in_largest_unit(ms: int) -> tuple[int, str]:
    unit = next(unit for unit, size in _UNIT_MS.items() if ms % size == 0) if ms else "s"
    return ms // _UNIT_MS[unit], unit


class Duration(fields.Text):
    """A duration with units, cleaned to milliseconds; None if empty."""

    def __init__(self, *, lowest_ms: int, highest_ms: int, **options: Any) -> None:
        super().__init__(required=False, **options)
        self.lowest_ms, self.highest_ms = lowest_ms, highest_ms

    def prepare_value(self, value: Any) -> Any:
        return short_duration(value) if isinstance(value, int) else value

    def clean(self, value: Any) -> int | None:
        text = super().clean(value)
        if not text:
            return None
        ms = parse_ms(text)
        if ms is None:
            raise forms.ValidationError(_("Enter a whole number and a unit, such as 30s, 15m, 6h or 1d."))
        if not self.lowest_ms <= ms <= self.highest_ms:
            bounds = {"lowest": short_duration(self.lowest_ms), "highest": short_duration(self.highest_ms)}
            raise forms.ValidationError(_("Enter a duration from %(lowest)s to %(highest)s.") % bounds)
        return ms


class Seconds(fields.Integer):
    def to_python(self, value: Any) -> int | None:
        ms = parse_ms(str(value))
        if ms is None or ms % _UNIT_MS["s"]:
            return super().to_python(value)
        return ms // _UNIT_MS["s"]
