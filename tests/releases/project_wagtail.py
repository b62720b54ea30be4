"""Wagtail's own tasks run on Orbit under `gunicorn --preload`, through an upgrade and a killed worker."""

import contextlib
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx2
import pytest

from orbit_sdk import OrbitClient
from tests.releases.deployment import Programs, deployed, not_on_postgresql
from tests.support.deadlines import end_current_leases
from tests.support.ports import free_port
from tests.support.project_environments import python_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900), not_on_postgresql]

# One task at a time: on SQLite, two of Wagtail's search index tasks for one new object can both insert its entry.
WORKER = ("-m", "django", "orbit", "--concurrency", "1")


class Site:
    def __init__(self, port: int) -> None:
        self.port = port

    def is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def ask(self, method: str, path: str) -> Any:
        response = httpx2.request(method, f"http://127.0.0.1:{self.port}/{path}", timeout=120, trust_env=False)
        return response.raise_for_status().json()

    def create(self, title: str) -> Any:
        return self.ask("POST", f"create/{title}")

    def is_indexed(self, title: str) -> bool:
        """Whether the document is in both the search index and the reference index."""
        return bool(self.ask("GET", f"indexed/{title}")["titles"] == [title])


@contextlib.contextmanager
def gunicorn(programs: Programs) -> Iterator[Site]:
    site = Site(free_port())
    options = ("--preload", "--workers", "3", "--timeout", "120", "--no-control-socket")
    with programs.running("-m", "gunicorn", *options, "--bind", f"127.0.0.1:{site.port}", "cms.wsgi"):
        eventually(site.is_listening, 120)
        yield site


def test_wagtail_loses_no_task_in_an_upgrade_or_with_a_killed_worker(tmp_path: Path) -> None:
    documents = tmp_path / "media" / "documents"
    with deployed("5c42f5a", tmp_path) as deployment:
        programs = deployment.programs
        programs.python = python_of("wagtail")
        programs.environ["DJANGO_SETTINGS_MODULE"] = "cms.settings"
        orbit = OrbitClient.from_credentials_file(deployment.credentials, url=deployment.node.url)

        def states() -> set[str]:
            tasks = list(orbit.list_tasks())
            assert [(task.handler, task.error) for task in tasks if task.state == "FAILED"] == []
            return {task.state for task in tasks}

        # The release finishes some tasks, and leaves others in Orbit's queue and in the outbox.
        programs.run("-m", "django", "migrate")
        with gunicorn(programs) as site:
            with programs.running(*WORKER):
                site.create("finished")
                eventually(lambda: site.is_indexed("finished") and states() == {"SUCCEEDED"}, describe=states)
            site.create("queued")
            programs.run("-m", "django", "orbit_outbox_relay", "--once")
            site.create("unsent")
            site.ask("POST", "delete/finished")
            assert not site.is_indexed("queued")
            assert (documents / "finished.txt").exists()

        deployment.upgrade()
        programs.run("-m", "django", "migrate")
        programs.environ["CMS_EARLIER_RESULT"] = next(
            task.task_id for task in orbit.list_tasks() if task.state == "SUCCEEDED"
        )

        with orbit, gunicorn(programs) as site, ThreadPoolExecutor(6) as visitors:
            with programs.running(*WORKER) as worker:
                eventually(lambda: site.is_indexed("queued") and site.is_indexed("unsent"), describe=states)
                eventually(lambda: not (documents / "finished.txt").exists())

                # Forked web workers enqueue at the same time, and each reads the results of its own tasks.
                site.ask("POST", "create/discarded?rollback")
                titles = [f"parallel{letter}" for letter in "abcdef"]
                created = list(visitors.map(site.create, titles))
                expected = {one: document["pk"] for document in created for one in document["results"]}
                assert len(expected) >= 2 * len(titles)

                def results() -> list[Any]:
                    return list(visitors.map(lambda one: site.ask("GET", f"result/{one}"), expected))

                eventually(lambda: all(one["status"] == "SUCCESSFUL" for one in results()), describe=results)
                assert [one["pk"] for one in results()] == list(expected.values())
                assert all(map(site.is_indexed, titles))

                (tmp_path / "stall").touch()
                site.ask("POST", "delete/queued")
                eventually((tmp_path / "stalled").exists)
                worker.kill()

            end_current_leases(deployment.database_url)
            (tmp_path / "stall").unlink()
            site.create("afterwards")
            with programs.running(*WORKER):
                # Wagtail does not mark its tasks as safe to repeat, so an operator decides about the interrupted one.
                (interrupted,) = eventually(lambda: list(orbit.list_tasks(states=["UNKNOWN"])))
                assert interrupted.handler == "wagtail.tasks.delete_file_from_storage_task"
                assert (documents / "queued.txt").exists()
                orbit.reconcile_task(interrupted.task_id, interrupted.revision, "RETRY", "The file still exists.")

                eventually(lambda: site.is_indexed("afterwards") and states() == {"SUCCEEDED"}, describe=states)
                assert not (documents / "queued.txt").exists()
                assert not site.is_indexed("discarded")
