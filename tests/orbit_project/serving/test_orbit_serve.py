"""`orbit_serve` and `orbit_maintain` as commands: arguments, roles, exit codes, going down."""

import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.support.api import Api
from tests.support.databases import private_database
from tests.support.fixtures import RunningOrbit, Site
from tests.support.metrics_token import SCRAPER
from tests.support.server import ServerProcess
from tests.support.signals import signal_another_thread
from tests.support.waiting import eventually
from tests.support.worker_sockets import WorkerSocket


@pytest.fixture(scope="module")
def node_for(orbit_site: Site) -> Iterator[Callable[[str], ServerProcess]]:
    """The node that has one role alone, on the shared database."""
    url = orbit_site.database_url
    with ExitStack() as nodes:
        yield cache(lambda role: nodes.enter_context(ServerProcess(url, arguments=("--roles", role))))


def test_the_log_names_the_database_without_its_password(orbit_server: RunningOrbit) -> None:
    ready = next(event for event in orbit_server.server.log_events() if event["event"] == "node ready")
    assert ready["database"] == str(parse_database_url(orbit_server.site.database_url))


@pytest.mark.parametrize("page", ["/admin/login/", "/docs/", "/docs/errors/"])
def test_pages_have_their_scripts_and_styles_without_a_command_that_collects_them(api: Api, page: str) -> None:
    shown = api.get(page).expect(200).body.decode()
    files = set(re.findall(r'(?:src|href)="(/static/[^"]+)"', shown))
    assert files
    for file in files:
        assert api.get(file).expect(200).body


@pytest.mark.database
def test_node_without_a_schema_says_what_to_run_and_is_not_ready() -> None:
    with private_database("unmigrated") as url:
        server = ServerProcess(url).start(wait=False)
        try:
            eventually(lambda: server.readiness() == 503, 60)
            first = server.log.read_text().splitlines()[0]
        finally:
            server.stop()
    assert re.fullmatch(r"not ready yet: \d+ migrations are not applied: run manage.py migrate", first)


def test_port_0_takes_a_free_one_and_the_node_id_follows(orbit_site: Site, start_command: Callable) -> None:
    process, line = start_command(orbit_site.database_url, "orbit_serve", "--bind", "127.0.0.1:0")
    assert re.fullmatch(r"orbit node \S+/(127\.0\.0\.1:[1-9]\d*) ready on http://\1\n", line)
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == 0


@pytest.mark.parametrize(
    ("argument", "status", "words"),
    [
        ("--roles=api,nonsense", 1, "unknown role nonsense"),
        ("--roles=", 1, "at least one role"),
        ("--bind=nonsense", 1, "not an address"),
        ("--bind=127.0.0.1:{taken}", 1, "Address already in use"),
        ("--bind=0.0.0.0:0", 2, "ORBIT_ALLOWED_HOSTS"),
        ("--drain-timeout=-1", 1, "--drain-timeout"),
    ],
)
def test_wrong_argument_is_an_error_before_anything_starts(
    orbit_server: RunningOrbit, argument: str, status: int, words: str
) -> None:
    done = orbit_server.manage("orbit_serve", argument.format(taken=orbit_server.server.port), check=False)
    assert done.returncode == status
    assert words in done.stderr


@pytest.mark.parametrize(
    ("role", "served", "refused"),
    [
        ("api", "/v1/queues", "/admin/"),
        ("api", "/static/admin/css/base.css", "/"),
        ("admin", "/admin/", "/v1/queues"),
        ("admin", "/", "/v1/queues"),
        ("workers", "/readyz", "/static/admin/css/base.css"),
        ("workers", "/readyz", "/v1/queues"),
        ("maintenance", "/metrics", "/v1/queues"),
    ],
)
def test_any_role_can_be_split_off(node_for: Callable, orbit_site: Site, role: str, served: str, refused: str) -> None:
    with Api(node_for(role).url, orbit_site.aged.token) as api:
        assert api.get(served, headers=SCRAPER if served == "/metrics" else None).status in (200, 302)
        api.get(refused).expect(404, "NOT_FOUND")
        assert api.get("/healthz").status == 200


@pytest.mark.smoke
@pytest.mark.each_engine
def test_workers_of_one_node_do_what_another_accepted(node_for: Callable, orbit_site: Site) -> None:
    front, back = node_for("api"), node_for("workers")
    with Api(front.url, orbit_site.aged.token) as api:
        queue_id = str(api.make_queue()["queue_id"])
        with WorkerSocket(back.websocket_url, orbit_site.aged.token) as worker:
            worker.hello([queue_id])
            task = api.submit(queue_id).expect(201).data["task"]
            offer = worker.expect("offer")
            worker.start(offer)
            # The long poll on the front hears of it although it happened on the other node.
            waited = api.get(f"/v1/tasks/{task['task_id']}?revision=2&wait_ms=1").expect(200)
            assert waited.data["task"]["state"] == "RUNNING"
            assert worker.finish(offer)["status"] == "COMMITTED"
            done = api.get(f"/v1/tasks/{task['task_id']}?revision=2&wait_ms=20000").expect(200)
            assert done.data["task"]["state"] == "SUCCEEDED"
        with pytest.raises(Exception, match="404"):
            WorkerSocket(front.websocket_url, orbit_site.aged.token)


def test_maintenance_alone_runs_until_it_is_stopped(orbit_site: Site, start_command: Callable) -> None:
    process, line = start_command(orbit_site.database_url, "orbit_maintain")
    assert line == "orbit maintenance is running\n"
    signal_another_thread(process.pid, signal.SIGTERM)
    assert process.wait(30) == 0
