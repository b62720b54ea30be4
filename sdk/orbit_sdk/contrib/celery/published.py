"""Keeps the body of the message that Celery is publishing, which a transport gets only after serialization."""

from contextvars import ContextVar
from typing import Any

from celery import signals

_published: ContextVar[tuple[str, Any] | None] = ContextVar("orbit_celery_published", default=None)


def watch() -> None:
    signals.before_task_publish.connect(_remember)
    signals.after_task_publish.connect(_forget)


def body_of(celery_id: str) -> Any:
    """None if the message bypassed the signal, or if a receiver has published another one meanwhile."""
    published = _published.get()
    return published[1] if published is not None and published[0] == celery_id else None


def _remember(body: object = None, headers: dict[str, Any] | None = None, **kwargs: object) -> None:
    _published.set((str((headers or {}).get("id")), body))


def _forget(**kwargs: object) -> None:
    _published.set(None)
