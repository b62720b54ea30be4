"""Signs and verifies the assertion with which a Django project vouches for its user in one request to the admin site.

An assertion is `CLAIMS.SIGNATURE[.SIGNATURE…]`: JSON in base64, and its HMAC-SHA256 under each of the project's keys.
One known key is enough, so the project and the servers can change keys at different times.
"""

import base64
import hashlib
import hmac
import json
import re
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Final
from urllib.parse import unquote_to_bytes

HEADER: Final = "Orbit-Login"
RESULT_HEADER: Final = "Orbit-Login-Result"  # ACCEPTED or a Refusal; a server that predates assertions omits it
ACCEPTED: Final = "accepted"
VALID_SECONDS: Final = 60  # before and after the time of signing, because clocks differ
KEY: Final = re.compile(r"[^\x00-\x20,\x7f-\U0010ffff]{32,512}")
KEY_RULE: Final = "32 to 512 printable ASCII characters without spaces or commas"

_ASSERTION: Final = re.compile(r"[A-Za-z0-9_=-]+(\.[0-9a-f]{64})+")
_PREFIX: Final = re.compile(r"(/[^/\\]+)*")


class Role(StrEnum):
    """What a user may do in the admin site. The values are the names of the server's groups."""

    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"


class Refusal(StrEnum):
    MALFORMED = "malformed"
    UNTRUSTED = "untrusted"  # The server has none of the keys.
    EXPIRED = "expired"
    MISMATCH = "mismatch"  # The assertion was signed for another request.
    NO_APPLICATION = "no_application"  # The server assigns the key to an Orbit application that does not exist.


class LoginRefused(Exception):
    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal)
        self.refusal = refusal


@dataclass(frozen=True)
class Login:
    """A project's user, and the address at which their browser sees the site."""

    user_id: str
    user_name: str
    role: Role
    prefix: str  # the path under which the project serves the admin site, such as /orbit
    origin: str  # such as https://shop.example.com
    time_zone: str = "UTC"


@dataclass(frozen=True)
class Request:
    """A request as the server receives it. `path` is percent-decoded and has no prefix."""

    method: str
    path: str
    query: str
    body: bytes

    def digest(self) -> str:
        # HTTP clients differ in which characters of a query they escape, so the digest covers the unescaped bytes.
        query = [[unquote_to_bytes(part).hex() for part in pair.split("=", 1)] for pair in self.query.split("&")]
        return hashlib.sha256(json.dumps([self.method, self.path, query]).encode() + self.body).hexdigest()


def sign(login: Login, request: Request, keys: Iterable[str], *, now: float | None = None) -> str:
    claims = {**asdict(login), "request": request.digest(), "signed_at": int(time.time() if now is None else now)}
    encoded = base64.urlsafe_b64encode(json.dumps(claims).encode()).decode()
    return ".".join([encoded, *(_signature(key, encoded) for key in keys)])


def verify(assertion: str, request: Request, keys: Iterable[str]) -> tuple[Login, str]:
    """Return the login, and the first of `keys` that signed it. Raises LoginRefused."""
    if not _ASSERTION.fullmatch(assertion):
        raise LoginRefused(Refusal.MALFORMED)
    encoded, *signatures = assertion.split(".")
    for key in keys:
        expected = _signature(key, encoded)
        if any(hmac.compare_digest(expected, signature) for signature in signatures):
            return _read(encoded, request), key
    raise LoginRefused(Refusal.UNTRUSTED)


def _signature(key: str, encoded: str) -> str:
    # The fixed prefix keeps a signature that the same key has made for another purpose from passing as a login.
    return hmac.new(key.encode(), f"orbit login 1 {encoded}".encode(), "sha256").hexdigest()


def _read(encoded: str, request: Request) -> Login:
    try:
        claims = json.loads(base64.urlsafe_b64decode(encoded))
        login = Login(claims["user_id"], claims["user_name"], Role(claims["role"]), claims["prefix"], claims["origin"])
        login = replace(login, time_zone=claims.get("time_zone", login.time_zone))
        age = time.time() - int(claims["signed_at"])
        digest = claims["request"]
    except ValueError, TypeError, KeyError, OverflowError, RecursionError:
        raise LoginRefused(Refusal.MALFORMED) from None
    is_text = all(isinstance(value, str) for value in vars(login).values())
    if not (is_text and login.user_id and login.prefix.isprintable() and _PREFIX.fullmatch(login.prefix)):
        raise LoginRefused(Refusal.MALFORMED)
    if abs(age) > VALID_SECONDS:
        raise LoginRefused(Refusal.EXPIRED)
    if digest != request.digest():
        raise LoginRefused(Refusal.MISMATCH)
    return login
