"""Converts between a Celery message and the payload of a task, which has one of three shapes.

    {"args": […], "kwargs": {…}, "celery": {"reference", "hidden", "headers", "properties", "embed"}}
    {"celery": {"reference", "hidden", "headers", "properties", "body", "content_type", "content_encoding"}}
    {"celery": {"reference", "id", "argsrepr", "kwargsrepr"}}

The first shape is for a JSON body. The second holds any other body, in base64. The third is for a message that exceeds
Orbit's limits on size or JSON. The delivery then stores the whole message, in the first or second shape.

`hidden` says whether people may see only the descriptions `argsrepr` and `kwargsrepr`. A stored payload without it
counts as hidden. `embed` is the third item of Celery's body, after the arguments. It has the callbacks, the chain and
the chord.
"""

import base64
import enum
import json
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from typing import Any, Self

import kombu
from celery import signals
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.serialization import prepare_accept_content
from kombu.utils import json as kombu_json

from orbit_sdk.contract import celery_calls
from orbit_sdk.contract.limits import PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import InvalidJson, encode_text
from orbit_sdk.encoding.safe_text import printable

VERSION = celery_calls.VERSION
# The keys of the two properties that Orbit adds to a message.
SECRECY = "orbit_secrecy"
TENANT = "orbit_tenant"
_REPR_CHARACTERS_MAX = 2000
JSON = "application/json"
_ENVELOPE_LEVELS = 5  # the most levels of JSON nesting that a request or a frame adds around a payload or a result
# Headers that mean the same when they are missing as when they are None.
_OPTIONAL_HEADERS = ("shadow", "eta", "expires", "group", "group_index", "parent_id", "stamped_headers")

_published: ContextVar[tuple[str, Any] | None] = ContextVar("orbit_celery_published", default=None)


class Secrecy(enum.StrEnum):
    HIDDEN = "hidden"  # The caller has hidden arguments with `argsrepr` or `kwargsrepr`.
    SENSITIVE = "sensitive"  # It has the arguments of a task with Orbit's option `sensitive`.


@dataclass(frozen=True)
class Message:
    """A message of Celery's protocol 2, after routing and serialization."""

    body: bytes
    content_type: str
    content_encoding: str
    headers: dict[str, Any]
    properties: dict[str, Any]

    @property
    def id(self) -> str:
        return str(self.headers["id"])

    @property
    def task_name(self) -> str:
        return str(self.headers["task"])

    @property
    def secrecy(self) -> str | None:
        return self.properties.get(SECRECY)

    @property
    def tenant(self) -> str | None:
        return self.properties.get(TENANT)

    def continues(self, request: dict[str, Any]) -> bool:
        """Return whether this is the retry of the request's task, or a part of its replacement."""
        nesting = "replaced_task_nesting"  # `Task.replace()` raises this header by one.
        is_replacement = (self.headers.get(nesting) or 0) > (request.get(nesting) or 0)
        return is_replacement or self.id == str(request.get("id"))

    def eta(self, zone: tzinfo) -> datetime | None:
        text = self.headers.get("eta")
        return maybe_make_aware(maybe_iso8601(text), zone).astimezone(UTC) if text else None

    def as_kombu(self, accept: list[str], *, redelivered: bool = False) -> kombu.Message:
        """Build the message that Celery's worker expects.

        Its `payload` raises ContentDisallowed unless `accept` allows its serializer.
        """
        return kombu.Message(
            self.body,
            content_type=self.content_type,
            content_encoding=self.content_encoding,
            headers={**dict.fromkeys(_OPTIONAL_HEADERS), **self.headers},
            properties=self.properties,
            delivery_info={**self.properties["delivery_info"], "redelivered": redelivered},
            accept=prepare_accept_content(accept),
        )

    def as_payload(self, reference: str) -> dict[str, Any]:
        """Return the first or the second shape."""
        headers = {
            name: value for name, value in self.headers.items() if value is not None or name not in _OPTIONAL_HEADERS
        }
        # The admin site's searches rely on the order of these members.
        members = {"reference": reference, "hidden": self.secrecy is not None, "headers": headers}
        celery_part = json.loads(kombu_json.dumps({**members, "properties": self.properties}))
        parts = self._readable_body()
        if parts is not None:
            args, kwargs, embed = parts
            return {"args": args, "kwargs": kwargs, "celery": {**celery_part, "embed": embed}}
        celery_part.update(content_type=self.content_type, content_encoding=self.content_encoding)
        return {"celery": {**celery_part, "body": base64.b64encode(self.body).decode()}}

    def as_summary(self, reference: str) -> dict[str, Any]:
        """Return the third shape."""
        celery_part = {"reference": reference, "id": self.id}
        for name in celery_calls.REPRS:
            text = printable(str(self.headers.get(name, "…")))
            celery_part[name] = text if len(text) <= _REPR_CHARACTERS_MAX else text[:_REPR_CHARACTERS_MAX] + "…"
        return {"celery": celery_part}

    def _readable_body(self) -> list[Any] | None:
        """Return a plain JSON body as [args, kwargs, embed], or else None.

        `of_payload` rebuilds the body with `json.dumps`, so that must reproduce it exactly. A project's own serializer
        may write other bytes.
        """
        if (self.content_type, self.content_encoding) != (JSON, "utf-8") or self.headers.get("compression"):
            return None
        try:
            parts = json.loads(self.body)
        except ValueError:
            return None
        is_call = isinstance(parts, list) and len(parts) == 3
        return parts if is_call and json.dumps(parts).encode() == self.body else None

    @classmethod
    def of_payload(cls, payload: dict[str, Any]) -> Self:
        celery_part = payload["celery"]
        headers, properties = kombu_json.loads(as_text([celery_part["headers"], celery_part["properties"]]))
        if "body" in celery_part:
            return cls(
                base64.b64decode(celery_part["body"]),
                celery_part["content_type"],
                celery_part["content_encoding"],
                headers,
                properties,
            )
        body = as_text([payload["args"], payload["kwargs"], celery_part["embed"]]).encode()
        return cls(body, JSON, "utf-8", headers, properties)


def reference_in(payload: object) -> str | None:
    """Return the reference of the payload's delivery, or None unless the task is Celery's."""
    match payload:
        case {"celery": {"reference": str(reference)}} if len(reference) == 32 and reference.isalnum():
            return reference if reference.isascii() else None  # A database may be unable to look up other letters.
    return None


def has_message(payload: dict[str, Any]) -> bool:
    """Return whether the payload has the whole message, and not the third shape."""
    return "headers" in payload["celery"]


def fits_orbit(value: object, bytes_max: int = PAYLOAD_BYTES_MAX) -> bool:
    """Return whether Orbit would accept this result of `json.loads`."""
    try:
        return len(encode_text(value, level=_ENVELOPE_LEVELS).encode()) <= bytes_max
    except InvalidJson:
        return False


def as_text(value: object) -> str:
    """Return the JSON text that Celery would write for a value from Orbit, which reads some numbers as Decimal."""
    return json.dumps(value, default=float)


def watch_published() -> None:
    """Make Celery's signals record each message's body for `published_body`."""
    signals.before_task_publish.connect(_remember)
    signals.after_task_publish.connect(_forget)


def published_body(celery_id: str) -> Any:
    """Return the unserialized body of the message that is being published, which a transport does not get.

    Return None if the message bypassed `before_task_publish`, or if a receiver has published another one meanwhile.
    """
    published = _published.get()
    if published is None:
        return None
    published_id, body = published
    return body if published_id == celery_id else None


def _remember(body: object = None, headers: dict[str, Any] | None = None, **kwargs: object) -> None:
    _published.set((str((headers or {}).get("id")), body))


def _forget(**kwargs: object) -> None:
    _published.set(None)
