"""Signs page cursors. Each has a position and a hash of its binding, which are both plain JSON."""

import contextlib
import hashlib
import json
from collections.abc import Sequence
from typing import Any, Final

from django.core.signing import BadSignature, Signer

from tasks_app.errors import InvalidArgument

_LENGTH_MAX: Final = 1024  # a position can be a fairness key of 512 bytes


class _Utf8Json:
    # Django's serializer escapes a character to as many as 12 bytes, which makes some cursors too long for a query.

    def dumps(self, value: Any) -> bytes:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()

    def loads(self, data: bytes) -> Any:
        return json.loads(data)


def sign_cursor(binding: Sequence[Any], position: Any) -> str:
    return _signer().sign_object([_fingerprint(binding), position], serializer=_Utf8Json)


def unsign_cursor(cursor: str, binding: Sequence[Any], *, field: str = "cursor") -> Any:
    if len(cursor) <= _LENGTH_MAX:
        with contextlib.suppress(BadSignature, ValueError):
            fingerprint, position = _signer().unsign_object(cursor, serializer=_Utf8Json)
            if fingerprint == _fingerprint(binding):
                return position
    raise InvalidArgument.field(field, "is not a valid cursor for this list and these filters")


def _signer() -> Signer:
    return Signer(salt="orbit.cursor", sep=".")


def _fingerprint(binding: Sequence[Any]) -> str:
    return hashlib.sha256(json.dumps(binding).encode("ascii")).hexdigest()[:16]
