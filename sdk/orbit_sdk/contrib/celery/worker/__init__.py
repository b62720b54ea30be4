"""Runs Celery tasks in `celery worker` and `manage.py orbit`.

`program.py` and `controller.py` start the process, and `library.py` adds the tasks to Orbit's worker. An attempt passes
through `execution.py`, `tracing.py` and `commits.py`. `synchronizer.py` and `settling.py` handle the other outcomes.

- The *controller* replaces Celery's worker object. A parameter named `worker` is always Orbit's worker.
- A *child* is a process that runs tasks. It can give the worker an *overseer*, which the worker calls several times a
  second during the attempt.
- A run's *conclusion* is the state and the outcome in which it leaves its delivery. The state is MOVED after a retry
  in another queue, and IGNORED after `Ignore` or `replace()`.
- A *plain* task has no safe retry policy, `atomic` or `reconcile`, so nothing would repeat or reconcile it.
- `chord_unlock` is Celery's task that *polls*, by retrying itself, until a chord's members have ended.
- `own_statements()` marks queries as Orbit's, which have a time limit, unlike `project_statements()`.
"""
