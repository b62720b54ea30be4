"""Runs Celery tasks in `celery worker` and `manage.py orbit`.

`program.py` and `controller.py` start the process, and `library.py` adds the tasks to Orbit's worker. An attempt passes
through `execution.py`, `runs.py`, `tracing.py` and `commits.py`. `follower.py` and `settling.py` tell Celery the
outcomes that no attempt has stored.
"""
