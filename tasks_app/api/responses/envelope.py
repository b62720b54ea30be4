"""The envelope of every response below `/v1`: `{"request_id", "data"}` or `{"request_id", "error"}`."""

import json
import re
from dataclasses import dataclass
from typing import Any

from tasks_app.errors import OrbitError

# `json.dumps` cannot embed raw text, so `dump` writes this mark and an index, and then replaces them. The mark is a
# lone surrogate, which Orbit's parsers and the databases refuse, so no real string can be mistaken for it.
_RAW_MARK = "\udfff"
_RAW_PLACEHOLDER = re.compile(f'"{_RAW_MARK}([0-9]+)"')


@dataclass(frozen=True)
class RawJson:
    """JSON text that is embedded in a response verbatim, so that users' JSON is sent exactly as it was stored."""

    text: str


def success(request_id: str, data: bytes) -> bytes:
    return b'{"request_id":"%s","data":%s}' % (request_id.encode("ascii"), data)


def failure(request_id: str, error: OrbitError) -> bytes:
    return dump({"request_id": request_id, "error": error.as_json()})


def dump(document: Any) -> bytes:
    texts: list[str] = []

    def placeholder(value: Any) -> str:
        if not isinstance(value, RawJson):
            raise TypeError(f"{type(value).__name__} cannot be serialized in a response")
        texts.append(value.text)
        return f"{_RAW_MARK}{len(texts) - 1}"

    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"), allow_nan=False, default=placeholder)
    if texts:
        text = _RAW_PLACEHOLDER.sub(lambda match: texts[int(match[1])], text)
    return text.encode("utf-8")
