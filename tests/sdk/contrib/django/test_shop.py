"""`examples/shop` as the guide for Django projects runs it: one command beside the web server, a worker that is killed
in the middle of two charges, and the bank and a person who settle them."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx2
import pytest
from django.test import override_settings

from orbit_sdk import ApplicationFull, OrbitClient, SubmitTask, Task
from orbit_sdk.contrib.django.server.login_keys import login_keys
from tests.support.deadlines import end_current_leases
from tests.support.fixtures import migrated_database
from tests.support.sdk.logins import login_result
from tests.support.server import ROOT, free_port
from tests.support.waiting import eventually

SECONDS = 180.0  # on a busy machine: five Pythons are started, and a schema is made


class Shop:
    """The example in a folder of its own, by default with the development server in place of its NODE."""

    def __init__(self, folder: Path, *, has_node: bool = False) -> None:
        self.folder = folder
        self.port = free_port()
        self.web = httpx2.Client(base_url=f"http://127.0.0.1:{self.port}", timeout=SECONDS)
        left_out = shutil.ignore_patterns(".orbit", "*.sqlite3*", "bank.txt", "sent-mail", "__pycache__")
        shutil.copytree(ROOT / "examples/shop", folder, ignore=left_out)
        if not has_node:
            settings = folder / "shop/settings.py"
            settings.write_text(settings.read_text().replace('{"NODE": {}}', "{}"))
        # The node for development takes its settings from here.
        self.environ = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("ORBIT_", "DJANGO_"))},
            "ORBIT_SCAN_CYCLE_MS": "500",
            "ORBIT_URL": f"http://127.0.0.1:{free_port()}",  # left over in the shell: the worker must not use it
            "PYTHONUNBUFFERED": "1",
        }
        self.log = folder / "orbit.log"

    def manage(self, *arguments: str) -> None:
        done = subprocess.run(
            [sys.executable, "manage.py", *arguments],
            env=self.environ, cwd=self.folder, capture_output=True, text=True, timeout=SECONDS,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            command = [sys.executable, "manage.py", *arguments]
            return subprocess.Popen(command, env=self.environ, cwd=self.folder, stdout=log, stderr=log)

    def said(self) -> str:
        return self.log.read_text() if self.log.exists() else ""

    def order(self, number: int) -> dict[str, Any]:
        time.sleep(0.05)  # it is polled, and each request costs the web server a thread and a connection
        return dict(self.web.get(f"/orders/{number}/").json())

    def place_order(self, total: int) -> int:
        return int(self.web.post("/orders/", data={"email": "a@b.com", "total": total}).json()["order"])

    def charges(self, number: int) -> int:
        ledger = self.folder / "bank.txt"
        return ledger.read_text().count(f"order {number}:") if ledger.exists() else 0

    def running(self, *words: str) -> list[int]:
        """The processes that were started in its folder, whoever did; those with one of `words` in their command."""
        time.sleep(0.05)  # it is polled, and reads all of /proc
        found = []
        for place in Path("/proc").iterdir():
            with suppress(OSError):  # it ended while we looked
                if place.name.isdigit() and (place / "cwd").readlink() == self.folder:
                    command = (place / "cmdline").read_bytes().decode().split("\0")
                    found += [int(place.name)] if not words or set(words) & set(command) else []
        return found


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path / "shop")
    shop.manage("migrate", "--verbosity", "0")
    with shop.web, ExitStack() as ends:
        for arguments in (("runserver", "--noreload", str(shop.port)), ("orbit",)):
            process = ends.enter_context(shop.start(*arguments))
            ends.callback(process.terminate)
        eventually(lambda: "orbit: worker" in shop.said(), SECONDS, describe=shop.said)
        yield shop
    assert process.returncode == 0, shop.said()


@pytest.fixture
def node_database() -> Iterator[str]:
    """Saves the development node its migrations."""
    with migrated_database("shop") as url:
        yield url


def worker_of(shop: Shop) -> int:
    """The process id that stands in the worker's first line."""
    return int(re.findall(r"worker \S+-(\d+):", shop.said())[-1])


def settle_in_the_admin(shop: Shop, task: Task) -> None:
    """As a person does: log in with what `manage.py orbit` printed, and fill in the form."""
    node, user, password = re.findall(r"node (\S+); its admin: user (\S+), password (\S+)", shop.said())[0]
    with httpx2.Client(base_url=node, follow_redirects=True, timeout=SECONDS) as browser:

        def send(page: str, **said: str) -> str:
            fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', browser.get(page).text))
            answer = browser.post(page, data={**fields, **said}, headers={"Referer": f"{node}{page}"})
            return str(answer.raise_for_status().text)

        send("/admin/login/", username=user, password=password)
        page = f"/admin/tasks_app/task/{task.task_id}/do/decide/"
        send(page, decision="CONTINUE", result='"R-77"', reason="the bank has it")


@pytest.mark.slow
def test_the_tests_of_the_example_pass(tmp_path: Path) -> None:
    Shop(tmp_path / "shop", has_node=True).manage("test")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.smoke
def test_the_bank_or_an_operator_settles_a_charge_whose_worker_was_killed(shop: Shop) -> None:
    small = shop.place_order(50)
    eventually(lambda: shop.order(small)["payment"] == "PAID", SECONDS, describe=shop.said)
    eventually(lambda: shop.order(small)["invoice"] == f"Invoice {small}: 50", SECONDS, describe=shop.said)
    eventually(lambda: len(re.findall(r"shop\.tasks\.\w+ \w{32} SUCCEEDED in", shop.said())) == 4, SECONDS)

    found = shop.place_order(4000)  # the bank takes its time
    eventually(lambda: shop.charges(found) == 1, SECONDS, describe=shop.said)
    large = shop.place_order(5000)
    eventually(lambda: shop.charges(large) == 1, SECONDS, describe=shop.said)
    ledger = shop.folder / "bank.txt"
    ledger.write_text(ledger.read_text().replace("5000", "under review"))  # The bank's search misses this one.
    os.kill(worker_of(shop), signal.SIGKILL)
    end_current_leases(f"sqlite:///{shop.folder / '.orbit/orbit.sqlite3'}")
    with OrbitClient.from_credentials_file(shop.folder / ".orbit/credentials.json") as orbit:
        charge = next(orbit.list_tasks(handler="shop.tasks.fulfil"))  # the newest
        unknown = orbit.wait_task(charge.task_id, timeout=SECONDS)
    assert (unknown.state, shop.order(large)["payment"]) == ("UNKNOWN", "PENDING")
    settle_in_the_admin(shop, unknown)

    eventually(lambda: shop.order(large)["payment"] == "PAID", SECONDS, describe=shop.said)
    eventually(lambda: shop.order(large)["invoice"] == f"Invoice {large}: 5000", SECONDS, describe=shop.said)
    assert (shop.order(large)["receipt"], shop.charges(large)) == ("R-77", 1)
    eventually(lambda: shop.order(found)["payment"] == "PAID", SECONDS, describe=shop.said)
    assert (shop.order(found)["receipt"], shop.charges(found)) == (f"R-{found}", 1)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_development_node_gets_the_policy_and_works_with_clients_and_server_commands(tmp_path: Path) -> None:
    shop = Shop(tmp_path / "shop")
    settings, credentials = shop.folder / "shop/settings.py", shop.folder / ".orbit/credentials.json"
    settings.write_text(settings.read_text().replace('"OPTIONS": {}}}', '"OPTIONS": {"POLICY": "STRICT"}}}'))
    shop.manage("migrate", "--verbosity", "0")
    with pytest.raises(AssertionError, match=r"start `manage\.py orbit` first"):
        shop.manage("orbit_server", "orbit_application", "show", "shop")

    with shop.start("orbit") as process, ExitStack() as ends:
        ends.callback(process.terminate)
        eventually(lambda: "orbit: worker" in shop.said(), SECONDS, describe=shop.said)
        with OrbitClient.from_credentials_file(credentials) as orbit:
            accepted = orbit.submit_task("key", SubmitTask("default", "unserved", None, priority=-5))
            assert orbit.get_task(accepted.task_id).priority == -5
            shop.manage("orbit_server", "orbit_application", "set", "shop", "--max-unfinished", "1")
            with pytest.raises(ApplicationFull):
                orbit.submit_task("one-too-many", SubmitTask("default", "unserved", None))
            with override_settings(BASE_DIR=shop.folder):
                assert login_result(orbit.credentials.url, login_keys({"CREDENTIALS_FILE": credentials})) == "accepted"
        assert credentials.stat().st_mode & 0o777 == 0o600
        assert "POLICY" not in shop.said()

        settings.write_text(settings.read_text().replace('"STRICT"', '"AGED"'))  # The worker is restarted.
        eventually(lambda: "is AGED, but the namespace uses STRICT" in shop.said(), SECONDS, describe=shop.said)
        assert "delete .orbit to start with an empty AGED server" in shop.said()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_two_commands_that_start_together_share_one_development_node(tmp_path: Path) -> None:
    shop = Shop(tmp_path / "shop")
    shop.manage("migrate", "--verbosity", "0")

    with ExitStack() as ends:
        for _ in range(2):
            ends.callback(ends.enter_context(shop.start("orbit")).terminate)
        eventually(lambda: shop.said().count("orbit: worker") == 2, SECONDS, describe=shop.said)

        (url,) = re.findall(r"node (\S+); its admin", shop.said())
        assert f"using the node {url}, which another" in shop.said()
        with OrbitClient.from_credentials_file(shop.folder / ".orbit/credentials.json") as orbit:
            assert (orbit.credentials.url, orbit.get_queue("default").name) == (url, "default")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.database
def test_a_worker_that_starts_before_the_development_node_waits_for_it(tmp_path: Path, node_database: str) -> None:
    shop = Shop(tmp_path / "shop")
    shop.environ["ORBIT_DATABASE_URL"] = node_database
    del shop.environ["ORBIT_URL"]
    shop.manage("migrate", "--verbosity", "0")
    with shop.start("orbit") as first, ExitStack() as ends:
        ends.callback(first.terminate)
        eventually(lambda: "orbit: worker" in shop.said(), SECONDS, describe=shop.said)

    shop.environ["ORBIT_CREDENTIALS_FILE"] = ".orbit/credentials.json"  # as in a shell that runs the `orbit` command
    with ExitStack() as ends:
        early = ends.enter_context(shop.start("orbit_tasks_worker"))
        ends.callback(early.terminate)
        eventually(lambda: early.poll() is not None or "cannot be listed" in shop.said(), SECONDS, describe=shop.said)
        assert early.poll() is None, shop.said()

        ends.callback(ends.enter_context(shop.start("orbit")).terminate)
        eventually(lambda: f"-{early.pid}:" in shop.said(), SECONDS, describe=shop.said)  # its "worker" line


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.parametrize("is_first_start", [True, False])
def test_a_sigterm_during_the_start_leaves_nothing_running(tmp_path: Path, is_first_start: bool) -> None:
    shop = Shop(tmp_path / "shop")
    with ExitStack() as stack:
        if not is_first_start:  # There are no migrations and no bootstrap to wait for.
            (shop.folder / ".orbit").mkdir()
            (shop.folder / ".orbit/credentials.json").write_text(f'{{"url": "http://127.0.0.1:{shop.port}"}}')
            shop.environ["ORBIT_DATABASE_URL"] = stack.enter_context(migrated_database("shop"))
        process = stack.enter_context(shop.start("orbit"))
        eventually(lambda: shop.running("orbit_embedded"), SECONDS, describe=shop.said)
        process.terminate()
        assert process.wait(SECONDS) == 128 + signal.SIGTERM, shop.said()
    assert shop.running() == []
