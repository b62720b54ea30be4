"""A Celery project whose tasks describe the process that runs them, and its workers."""

import json
import os
from contextlib import contextmanager
from pathlib import Path

from tests.support.programs import program_source
from tests.support.sdk.celery_project import PATIENT_WORKER, celery_project
from tests.support.sdk.node_project import SECONDS, Copy, children_of, command_of
from tests.support.waiting import eventually

SETTINGS = """
ROOT_URLCONF = "jobs.views"
CELERY_TASK_ROUTES = {"elsewhere": {"queue": "gpu"}}
exec(os.environ.get("MORE_SETTINGS", ""))
"""
VIEWS = program_source(__file__, "worker_project_views")
INCLUDED = """
from celery import shared_task

@shared_task(name="included")
def included():
    return "included"
"""
LAUNCHER = program_source(__file__, "worker_project_launcher")
TASKS = program_source(__file__, "worker_project_tasks")
TASKS += PATIENT_WORKER
CELERY, MANAGE = ("-m", "celery", "-A", "jobs", "worker"), ("manage.py", "orbit")


class Worker(Copy):
    def __init__(self, project, arguments, environ):
        name = os.urandom(4).hex()
        log, self._notes = project.folder / f"{name}.log", project.folder / f"{name}.notes"
        self._notes.touch()
        with log.open("wb") as file:
            process = project.popen(
                *arguments, environ={"NOTES": str(self._notes), **environ}, stdout=file, stderr=file
            )
        super().__init__(process, log)

    def notes(self, event):
        return [one for one in map(json.loads, self._notes.read_text().split("\n")[:-1]) if one["event"] == event]

    def wait_for(self, event, count=1):
        eventually(
            lambda: len(self.notes(event)) >= count or self.process.poll() is not None, SECONDS, describe=self.output
        )
        assert len(self.notes(event)) >= count, self.output()
        return self.notes(event)[count - 1]

    def wait_for_line(self, text):
        eventually(lambda: text in self.output(), SECONDS, describe=self.output)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(SECONDS) == 0, self.output()


class Site:
    def __init__(self, folder, stack):
        self.folder = folder
        self.project = celery_project(folder, stack, tasks="")
        settings = (folder / "settings.py").read_text() + SETTINGS
        files = {"jobs/tasks.py": TASKS, "jobs/views.py": VIEWS, "jobs/included.py": INCLUDED, "launch.py": LAUNCHER}
        for name, text in {**files, "settings.py": settings}.items():
            (folder / name).write_text(text)
        self.web = self.project.web()

    def start(self, *arguments, **environ):
        return Worker(self.project, arguments, environ)

    @contextmanager
    def working(self, *arguments, **environ):
        worker = self.start(*arguments, **environ)
        try:
            worker.wait_for("worker_ready")
            yield worker
        finally:
            children = children_of(worker.process.pid)
            worker.process.kill()
            worker.process.wait()
            have_ended(*children)  # The next worker needs the node's port, and must get all tasks.

    def get(self, call):
        return self.web(f"{call}.get(timeout=200, interval=0.05)")

    def result(self, celery_id):
        return self.get(f"app.AsyncResult({celery_id!r})")

    def in_task(self, expression):
        return self.get(f"evaluate.delay({expression!r})")


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def have_ended(*pids):
    return eventually(lambda: not any(map(command_of, pids)))
