"""Runs Celery tasks in `celery worker` and `manage.py orbit`.

`program.py` and `controller.py` start the process, and `library.py` adds the tasks to Orbit's worker. An attempt passes
through `execution.py`, `runs.py`, `tracing.py` and `commits.py`. `synchronizer.py` and `settling.py` tell Celery the
outcomes that no attempt has stored.

- The *controller* replaces Celery's worker object. A parameter named `worker` is always Orbit's worker.
- An `Ending` is the state and the outcome in which a run leaves its delivery.
- A *plain* task has no safe retry policy, `atomic` or `reconcile`, so nothing would repeat or reconcile it.
- `TaskState` is the state of Orbit's task, `State` is that of a delivery, and `states` has Celery's.
"""
