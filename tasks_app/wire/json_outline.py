"""Finds places in a JSON text that may be invalid.

A faulty document must cost about as much as a sound one, because other tenants wait for the same CPU. So nothing here
loops over a text's tokens in Python, or reads a value once for each of its levels.
"""

import json
import re
from array import array
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate, compress, islice, repeat, takewhile
from operator import mul, not_
from typing import Final

from tasks_app.contract.declarations import child_path

_PATH_LEVELS_MAX: Final = 6  # A deeper fault is reported at its ancestor.
# The change of depth for each character. 255 is -1 in a signed byte.
_STEPS: Final = bytes(1 if byte in b"[{" else 255 if byte in b"]}" else 0 for byte in range(256))
_IS_COMMA: Final = bytes(byte in b"," for byte in range(256))
_NOT_BRACKETS: Final = bytes(set(range(256)) - set(b"[{]}"))


def is_too_deep(text: str, depth_max: int) -> bool:
    """Checks the nesting depth by counting brackets outside strings.

    Brackets after a syntax error may be miscounted, but the document is then refused anyway.
    """
    if text.count("[") + text.count("{") <= depth_max:
        return False
    outside = "".join(_split_at_quotes(text)[::2]).encode("ascii", "replace")
    return max(_depths(outside.translate(None, _NOT_BRACKETS)), default=0) > depth_max


class Outline:
    """A text's structure: one byte for each character, with spaces in place of the strings' contents."""

    def __init__(self, text: str) -> None:
        self._text = text
        pieces = _split_at_quotes(text)
        pieces[1::2] = map(mul, repeat(" "), map(len, pieces[1::2]))
        self._structure = '"'.join(pieces).encode("ascii", "replace")

    def path_at(self, offset: int, depth_max: int) -> str:
        """Returns the path of the value at `offset`, or of an earlier one that is too deep, up to a few levels down."""
        return self._path(self._depths_before(offset, depth_max), levels=_PATH_LEVELS_MAX)

    def path_of_constant(self, depth_max: int) -> str:
        """Returns the path of the first `NaN` or `Infinity`. No valid word has their initials."""
        offsets = map(self._structure.find, b"NI")
        return self.path_at(min(offset for offset in offsets if offset >= 0), depth_max)

    def path_of_object(self, index: int, depth_max: int) -> str:
        """Returns the path of an object. Objects are counted in the order in which they end."""
        closing = next(islice(re.finditer(rb"\}", self._structure), index, None))
        depths = self._depths_before(closing.start(), depth_max)
        return self._path(depths, levels=min(depths[-1] - 1, _PATH_LEVELS_MAX))

    def emptied_below(self, depth_max: int) -> str:
        """Returns the text without the contents of the arrays and objects that are one level too deep."""
        is_deep = bytes(map(depth_max.__lt__, _depths(self._structure)))
        # A run of deep characters begins with the opening bracket, which is kept, and ends before the closing one.
        is_dropped = is_deep.replace(b"\0\1", b"\0\0")
        return "".join(compress(self._text, map(not_, is_dropped)))

    def _depths_before(self, offset: int, depth_max: int) -> bytes:
        """Returns the depth after each character, up to the first that is out of range."""
        allowed = frozenset(range(depth_max + 1))
        return bytes(takewhile(allowed.__contains__, _depths(self._structure[:offset])))

    def _path(self, depths: bytes, *, levels: int) -> str:
        """Returns the path to the place at which `depths` ends."""
        depth = depths[-1] if depths else 0
        openings = [depths.rfind(level) + 1 for level in range(min(depth, levels + 1))]
        ends = [*openings[1:], len(depths)]
        path = ""
        for opening, end in islice(zip(openings, ends, strict=False), levels):
            if self._text[opening] == "[":
                comma_depths = bytes(compress(depths[opening:end], self._structure[opening:end].translate(_IS_COMMA)))
                path = f"{path}[{comma_depths.count(depths[opening])}]"
            elif (key := self._last_key(opening, end)) is not None:
                path = child_path(path, key)
            else:
                break
        return path

    def _last_key(self, opening: int, end: int) -> str | None:
        """Returns the key of an object's last member before `end`, or None if the fault is in the key."""
        member = max(opening, self._structure.rfind(b",", opening, end))
        quote = self._structure.find(b'"', member, end)
        if quote >= 0:
            with suppress(json.JSONDecodeError):
                return str(json.JSONDecoder().raw_decode(self._text[quote:end])[0])
        return None


def _split_at_quotes(text: str) -> list[str]:
    """Every second piece is the content of a string. Escaped backslashes and quotes become spaces."""
    return text.replace(r"\\", "  ").replace(r"\"", "  ").split('"')


def _depths(structure: bytes) -> Iterator[int]:
    return accumulate(array("b", structure.translate(_STEPS)))
