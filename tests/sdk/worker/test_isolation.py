"""Tasks do not affect each other or their worker."""

import json
import multiprocessing
import os
import signal
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
from django.utils import timezone, translation

from orbit_sdk import Context
from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.running import MakeWorker
from tests.support.sdk.worker_programs import WITH_POOLS, program, terminate

tenant: ContextVar[str] = ContextVar("tenant", default="nobody")


def read_and_change_state(ctx: Context, payload: Any) -> list[Any]:
    found = [translation.get_language(), timezone.get_current_timezone_name(), get_urlconf(), get_script_prefix()]
    found += [tenant.get(), connection.in_atomic_block, len(connection.queries_log), Group.objects.count()]
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    set_urlconf("other.urls")
    set_script_prefix("/other/")
    tenant.set("somebody")
    connection.force_debug_cursor = True
    transaction.atomic().__enter__()
    Group.objects.create(name="never committed")
    return found


async def in_coroutine(ctx: Context, payload: Any) -> list[Any]:
    return await sync_to_async(read_and_change_state)(ctx, payload)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("handler", [read_and_change_state, in_coroutine])
def test_the_next_task_starts_with_clean_state(node: FakeNode, make_worker: MakeWorker, handler: Any) -> None:
    worker = make_worker(concurrency=1)
    worker.handler("h")(handler)

    attempts = [node.submit() for _ in range(2)]
    with worker:
        first, second = (node.report_of(attempt) for attempt in attempts)

    assert first.outcome == "SUCCEEDED", first.error
    assert second.result == first.result


def has_connection() -> bool:
    return connection.connection is not None


@pytest.mark.django_db(transaction=True)
def test_a_forked_process_does_not_share_the_database_connection(node: FakeNode, make_worker: MakeWorker) -> None:
    worker = make_worker()

    @worker.handler("h")
    def fork(ctx: Context, payload: Any) -> list[int]:
        connection.ensure_connection()
        with multiprocessing.get_context("fork").Pool(1) as pool:
            return [pool.apply(has_connection), Group.objects.filter(name="none").count()]

    with worker:
        assert node.report_of(node.submit()).result == "[false,0]"


@pytest.mark.slow
@pytest.mark.parametrize("handler", ["pool in thread", "pool in process"])
def test_a_handler_can_use_a_process_pool(node: FakeNode, tmp_path: Path, handler: str) -> None:
    with program(node, tmp_path, path=WITH_POOLS) as process:
        assert node.report_of(node.submit(handler)).result == "[1,2]"
        terminate(process)


def test_a_killed_worker_leaves_no_program_that_its_child_started(node: FakeNode, tmp_path: Path) -> None:
    with program(node, tmp_path, path=WITH_POOLS) as process:
        node.submit("start program")
        node.wait(node.progress)
        process.kill()
        process.communicate(timeout=20)  # an orphan would keep the pipes open

    assert process.returncode == -signal.SIGKILL


def test_a_child_gets_a_rotated_token_and_a_dead_idle_child_is_replaced(node: FakeNode, tmp_path: Path) -> None:
    def pid_and_token() -> Any:
        return json.loads(node.report_of(node.submit("token")).result or "")

    with program(node, tmp_path, path=WITH_POOLS) as process:
        pid, _ = pid_and_token()
        credentials = tmp_path / "credentials.json"
        credentials.write_text(credentials.read_text().replace("orbit_secret", "orbit_rotated"))
        node.close_with(4401)
        node.wait(lambda: node.connections == 2)
        assert pid_and_token() == [pid, "orbit_rotated"]

        os.kill(pid, signal.SIGKILL)
        node.wait(lambda: not Path(f"/proc/{pid}").exists())
        assert pid_and_token()[1] == "orbit_rotated"
        terminate(process)
