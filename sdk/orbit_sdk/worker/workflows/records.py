"""Holds a task's records as the JSON text in which Orbit stores them.

A value is decoded each time that it is read. That happens in the handler's thread, and gives the handler a copy that it
may change, so the text can be shared between attempts.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from orbit_sdk.encoding.jsoncodec import Numbers, decode
from orbit_sdk.worker.workflows import step_codec

_GATHER_OPENINGS = (b'{"parent":', b'{"children":')


class Record(NamedTuple):
    number: int  # It rises in the order of arrival.
    text: bytes
    wait: str | None = None  # the kind of wait, if the record is the deadline of one


def size_of(text: bytes) -> int:
    """Return the bytes of a record that count against the limits."""
    return 0 if text == b"null" else len(text)


class RecordValues(Mapping[str, Any]):
    """The values of `records` by name, in the order of their arrival. Another thread may add one at any time."""

    def __init__(self, records: Mapping[str, Record], numbers: Numbers) -> None:
        self._records = records
        self._numbers = numbers

    def __getitem__(self, name: str) -> Any:
        return decode(self._records[name].text, numbers=self._numbers)

    def __contains__(self, name: object) -> bool:
        return name in self._records

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._records))

    def __len__(self) -> int:
        return len(self._records)

    def is_gather(self, name: str) -> bool:
        """Whether this names the record of a gather. No other value is decoded to find that out."""
        record = self._records.get(name)
        return record is not None and record.text.startswith(_GATHER_OPENINGS) and step_codec.is_gather(self[name])
