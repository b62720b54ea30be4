"""Runs Django tasks, and the jobs of `manage.py orbit`. The terms of `orbit_sdk.tasks` apply.

- A *job* runs in its own thread until the command stops. With options such as `--processes`, a parent process, the
  *supervisor*, runs most jobs, and its children run the tasks.
- An `App` is the SDK's own registry of tasks, not a Django app. A *library* is another source of tasks, such as Celery.
- A *refusal* is an outbox entry or command that Orbit has refused.
- A *burst* is a run with `--burst`, which exits once no work is left.
- A *recovery* is a run of `orbit_recover` after a restore from a backup.

As arguments, `alias` names a backend in TASKS, and `row` is a task as Orbit's API returns it. `ctx` is the worker's
context of an attempt, and `context` the one that a Django task receives.
"""
