"""Replaces Celery's broker and worker in a Django project. See docs/start/from-celery.md.

This package is the *adapter*. It writes each Celery message to the outbox (`sending.py`), and runs it as one of Orbit's
tasks (`worker/`). Its own terms are:

- A *delivery* is the row that follows one message through its retries and replays, and records what Celery has been
  told about it. Its primary key is the *reference* of the message's outbox entry. `stages.py` has its state machine.
- To *report* an ending is to store the result in Celery's result backend and call the task's *hooks*, such as
  `on_success` and the receivers of signals.
- The *follower* is the worker's job that compares deliveries with Orbit's tasks. It reports the endings that no attempt
  has reported, such as cancels and lost attempts.
- A *digest* is the hash of a text that `reference_of` computes.
- A call with a unique key *joins* an equal task that is unfinished, instead of creating its own.
- A *tenant* is one of the project's own tenants.

It also uses Celery's terms. A *signature* describes a call, and an *errback* is a signature that runs after a failure.
A *canvas* is a chain, group or chord. A *stamp* is a header by which tasks can be revoked together. A *node* is the
name of a worker, such as celery@host. An *annotation* is an item of `task_annotations`, which overrides attributes of
one task, or with the name "*" of all tasks.
"""

from orbit_sdk.contrib.celery.errors import Unsupported

__all__ = ["Unsupported"]
