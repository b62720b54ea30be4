"""Remembers the unserialized body of the message that Celery is publishing, which a transport does not get."""

from contextvars import ContextVar
from typing import Any

from celery import signals

_published: ContextVar[tuple[str, Any] | None] = ContextVar("orbit_celery_published", default=None)


def watch() -> None:
    signals.before_task_publish.connect(_remember)
    signals.after_task_publish.connect(_forget)


def body_of(celery_id: str) -> Any:
    """Return the body of the message with this ID that is being published.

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
