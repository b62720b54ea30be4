"""Reports the tasks whose outcome is UNKNOWN, in the log and to ADMINS."""

import logging
import threading

from orbit_sdk.client import in_memory
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contrib.django.worker.admin_mail import AdminMail
from orbit_sdk.contrib.django.worker.polling import poll
from orbit_sdk.contrib.django.worker.task_worker import loaded_task, project_task
from orbit_sdk.states import TaskState

_log = logging.getLogger("orbit_sdk.settled")
CHECK_SECONDS = 10.0


class UnknownTasks:
    """Logs each UNKNOWN attempt once per process."""

    def __init__(self, client: OrbitClient, mail: AdminMail | None = None) -> None:
        self._client = client
        self._mail = mail
        # Both contain pairs of a task id and its number of attempts.
        self._seen: set[tuple[str, int]] = set()  # all that were UNKNOWN at the last check
        self._logged: set[tuple[str, int]] = set()

    def run(self, stopping: threading.Event) -> None:
        poll(stopping, self.check, "report UNKNOWN tasks")

    def check(self) -> float:
        unknown = self._client.list_tasks(states=[TaskState.UNKNOWN], page_size=200)
        task_by_attempt = {(task.task_id, task.attempts): task for task in unknown}
        self._logged.intersection_update(task_by_attempt)
        unlogged_attempts = task_by_attempt.keys() - self._logged
        resolving_ids = self._resolving() if unlogged_attempts else set()
        for attempt, task in task_by_attempt.items():
            if attempt not in self._logged and task.task_id not in resolving_ids:
                self._logged.add(attempt)
                message = "orbit: %s is UNKNOWN: check whether it took effect, then reconcile it %s"
                _log.warning(message, task.handler, self._where_to_reconcile(task.task_id))
            if attempt not in self._seen and loaded_task(task.handler) is None:
                self._import_module_of(task.task_id)
        self._seen = set(task_by_attempt)
        if task_by_attempt and self._mail is not None:
            self._mail.send_next()
        return CHECK_SECONDS

    def _import_module_of(self, task_id: str) -> None:
        """The job that enqueues `on_settled` tasks is idle until some imported task has that option."""
        project_task(task_with_payload(self._client, task_id))

    def _resolving(self) -> set[str]:
        """Return the ids of the tasks whose outcome Orbit is still finding out. They need no operator yet."""
        return {task.task_id for task in self._client.list_unknown_tasks(page_size=200) if not task.needs_operator}

    def _where_to_reconcile(self, task_id: str) -> str:
        if self._client is in_memory.orbit:  # It has no admin site.
            return "with reconcile_task()"
        site = self._mail.site_url if self._mail else self._client.credentials.url
        return f"at {site}/admin/tasks_app/task/{task_id}/change/"
