"""The SDK's exceptions reach the parent of a process pool unchanged."""

import pickle
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest

from orbit_sdk import (
    BatchItemError,
    Cancelled,
    ChildFailed,
    DuplicateStep,
    Fail,
    InvalidRequest,
    OrbitClient,
    QueueFull,
    Retry,
    Snooze,
    Unknown,
    UnverifiableResponse,
    WaitTimeout,
)
from orbit_sdk.app import TaskCanceled, TaskFailed
from orbit_sdk.worker.workflows.publishing import ChildOutcome
from tests.sdk.fake_api import TASK, a_task
from tests.support.in_turn import in_turn


def assert_survives(error):
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 (our own bytes)

    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


@in_turn(
    "error",
    [
        InvalidRequest("task.priority", "must be an integer"),
        WaitTimeout(TASK, "READY", 2, held_back_by="QUEUE_PAUSED"),
        UnverifiableResponse("not JSON", status=200),
        QueueFull(code="QUEUE_FULL", status=429, message="full", retry_after_ms=500),
        BatchItemError("QUEUE_FULL", "full"),
        Fail("DECLINED", "no funds", details={"balance": 0}),
        Retry("busy", after=3),
        Snooze(3, hold="queue"),
        Unknown("timed out", step="charge"),
        DuplicateStep("charge"),
        Cancelled("deadline"),
        ChildFailed([ChildOutcome(TASK, "FAILED")]),
    ],
)
def test_an_error_keeps_its_message_and_attributes(error):
    assert_survives(error)


def test_an_error_keeps_its_task(api, client):
    api.task(state="FAILED", error={"code": "DECLINED", "message": "no funds"})
    task = client.get_task(TASK)

    assert_survives(TaskFailed(task))
    assert_survives(TaskCanceled(task, "was canceled"))


def submit(url):
    with OrbitClient(url, "token") as client:
        client.submit_task("k", a_task(TASK))


def test_a_refusal_in_a_pool_is_raised_in_the_parent(api):
    api.failure(429, "QUEUE_FULL")

    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool, pytest.raises(QueueFull):
        pool.submit(submit, api.url).result(timeout=60)
