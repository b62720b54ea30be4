"""A Celery project whose tasks and result backend fail as a test plans it."""

import json

from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, Project
from tests.support.waiting import eventually

SETTINGS = """
CELERY_RESULT_BACKEND = "jobs.tasks:Backend"
CELERY_TASK_TRACK_STARTED = True
"""
TASKS = program_source(__file__, "crashing_project_tasks")


class Driver:
    """Acts as the web process and the operator. A task's Celery ID is its `name`, and its successor's `name-next`."""

    def __init__(self, project: Project) -> None:
        self.project = project
        self._web = project.web()

    def __call__(self, expression: str):
        value = self._web(expression)
        assert not (isinstance(value, dict) and "raised" in value), value
        return value

    def send(self, name: str, call: str = "plain.s()", shape: str = "chain", **plan: list[str]) -> None:
        """`plan` has a statement for each visit to a point: `run`, a hook, or the backend's write of a state."""
        self.plan(name, **plan)
        self(f"send({name!r}, {call}, {shape!r})")

    def plan(self, name: str, **plan: list[str]) -> None:
        (self.project.folder / f"{name}.plan").write_text(json.dumps(plan))

    def visits(self, name: str, point: str = "run") -> int:
        file = self.project.folder / f"{name}.{point}"
        return len(file.read_text()) if file.exists() else 0

    def wait(self, expression: str, expected: object) -> None:
        eventually(lambda: self(expression) == expected, SECONDS, describe=lambda: (expression, self(expression)))

    def result(self, name: str, state: str = "SUCCESS"):
        """Celery's result, once it has this state."""
        self.wait(f"app.AsyncResult({name!r}).state", state)
        return self(f"app.AsyncResult({name!r}).result")

    def wait_in_orbit(self, name: str, state: str) -> None:
        self.wait(f"getattr(task_of({name!r}), 'state', None)", state)

    def wait_until_forgotten(self, name: str) -> None:
        self.wait_in_orbit(name, "SUCCEEDED")
        self.wait(f"deliveries_of({name!r}).count()", 0)

    def times_sent(self, name: str) -> int:
        return self(f"entries_of({name!r}).count()")

    def writes(self, name: str) -> int:
        return self(f"Written.objects.filter(content_type={name!r}).count()")
