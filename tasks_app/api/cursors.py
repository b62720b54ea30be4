"""Signed page cursors, valid only for the list and the filters that they were issued for."""

import contextlib
import hashlib
import json
from collections.abc import Sequence
from typing import Any, Final

from django.core.signing import BadSignature, Signer

from tasks_app.errors import InvalidArgument

_LENGTH_MAX: Final = 512


def seal(binding: Sequence[Any], position: Any) -> str:
    """A cursor for `position` (plain JSON) in the list that `binding` describes: its name, namespace and filters."""
    return _signer().sign_object([_fingerprint(binding), position])


def unseal(cursor: str, binding: Sequence[Any], *, field: str = "cursor") -> Any:
    """Returns the position stored in the cursor. Raises InvalidArgument for the parameter `field`."""
    if len(cursor) <= _LENGTH_MAX:
        with contextlib.suppress(BadSignature, ValueError):
            fingerprint, position = _signer().unsign_object(cursor)
            if fingerprint == _fingerprint(binding):
                return position
    raise InvalidArgument.field(field, "is not a valid cursor for this list and these filters")


def _signer() -> Signer:
    return Signer(salt="orbit.cursor", sep=".")


def _fingerprint(binding: Sequence[Any]) -> str:
    return hashlib.sha256(json.dumps(binding).encode("ascii")).hexdigest()[:16]
