"""Replaces Celery's broker and worker in a Django project. See docs/start/from-celery.md.

This package writes each Celery message to the outbox (`outgoing/`), follows it in tables of its own (`storage/`), and
runs it as one of Orbit's tasks (`worker/`). `installation.py`, `transport.py` and `control.py` connect it to Celery.

- A *delivery* is the row that follows one message through its retries and replays, and records what Celery has been
  told about it. Its primary key is the reference of the message's outbox entry. Its `task_id` is that of Orbit's task,
  and is empty until an attempt or the synchronizer *links* the two.
- The *synchronizer* is the worker's job that compares deliveries with Orbit's tasks. It tells Celery the outcomes that
  no attempt has stored, such as cancels and crashes. Setting a delivery's `check_at` to 0 makes it look at once.
- A call with a unique key *joins* an equal task that is unfinished, instead of creating its own. Only the delivery of
  a unique, sensitive or oversized call stores its `message`.
- A *tenant* is one of the project's own tenants. `Delivery.tenant` is "" for none, and None if it is unknown.

The other terms are Celery's. A *signature* describes a call, and an *errback* is a signature that runs after a failure.
A *canvas* is a chain, group or chord, and its *steps* are its tasks. A *stamp* is a header by which tasks can be
revoked together. A *node* is the name of a worker, such as celery@host. An *annotation* is an item of
`task_annotations`. The *tracer* is Celery's wrapper around a task's function, which stores the result and calls the
*hooks*, such as `on_success` and the receivers of signals.
"""

from orbit_sdk.errors import ConfigError

__all__ = ["Unsupported"]


class Unsupported(ConfigError):
    """An option or a command of Celery does not work on Orbit. The message says what to do instead."""


def unsupported(feature: str, advice: str) -> Unsupported:
    return Unsupported(f"Orbit does not support {feature}. {advice}.")
