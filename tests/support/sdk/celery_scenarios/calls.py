"""Scenarios with single tasks."""

import math
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from celery import current_app, uuid
from django.core.mail import send_mail
from django.db import transaction
from django_celery_beat.models import ClockedSchedule, PeriodicTask
from django_celery_results.models import TaskResult

from . import work
from .driver import after, done, expect, release, started, until
from .journal import FOLDER, events_of

DJANGO_QUEUE = "default"  # The same worker runs the Django tasks.
START = ["task_received", "task_prerun", "before_start"]


@expect(True)
def beat_with_a_schedule_in_the_database():
    with transaction.atomic():  # Beat's models read and then write, so on SQLite they need the write lock first.
        now = ClockedSchedule.objects.create(clocked_time=datetime.now(UTC))
        PeriodicTask.objects.create(name=uuid(), task=work.mark.name, args='["beat"]', clocked=now, one_off=True)
    command = [sys.executable, "-m", "celery", "-A", "jobs", "beat", "--scheduler", "django"]
    with subprocess.Popen(command, stdout=sys.stderr) as beat:
        try:
            return until((FOLDER / "beat").exists)
        finally:
            beat.kill()
            PeriodicTask.objects.filter(clocked=now).update(enabled=False)


@expect(True)
def mail_through_a_published_package():
    [result] = send_mail("Hello", "Text", "from@example.com", ["to@example.com"])
    after("task_postrun", result)
    [file] = (FOLDER / "mail").iterdir()
    return "Subject: Hello" in file.read_text()


@expect([3, [*START, "on_success", "task_success", "after_return", "task_postrun"]])
def success():
    result = after("task_postrun", work.add.delay(1, y=2))
    return [result.get(), events_of(result)]


@expect(["ValueError('no')", True, [*START, "on_failure", "task_failure", "after_return", "task_postrun"]])
def failure():
    result = after("task_postrun", work.fail.delay())
    return [repr(result.get(propagate=False)), 'raise ValueError("no")' in result.traceback, events_of(result)]


@expect(["SUCCESS", "jobs.work.add", "3", True])
def row_of_a_task_sent_by_name():
    row = TaskResult.objects.get(task_id=done(current_app.send_task("jobs.work.add", (1, 2))).id)
    return [row.status, row.task_name, row.result, row.worker.startswith("celery@")]


@expect([True] * 7)
def json_arguments():
    typed = [Decimal("1.10"), datetime(2030, 1, 2, tzinfo=UTC), b"\xff"]
    values = [typed, {"b": 1, "a": None}, [1.0, -0.0, 1e300, 0.1], 2**70, [math.nan, math.inf], "任务\0", "\ud800"]
    results = [work.describe.apply_async([one], argsrepr="hidden") for one in values]
    return [done(result).result == ascii(((one,), {})) for one, result in zip(values, results, strict=True)]


@expect(["(({1}, (2,)), {})", 3, 3])
def serializers_and_compression():
    pickled = work.describe.apply_async(({1}, (2,)), serializer="pickle")
    custom = work.add.apply_async((1, 2), serializer="reversed")
    return [done(pickled), done(custom), done(work.add.apply_async((1, 2), compression="gzip"))]


@expect([400_000, 400_000])
def large_arguments_and_results():
    text = "x" * 400_000
    return [len(done(work.echo.delay(text)).result), len(done(work.retry_once.delay(text)).result[0])]


@expect([True, "FAILURE EncodeError"])
def results_that_are_not_json():
    return [math.isnan(done(work.echo.delay(math.nan)).result), done(work.unserializable.delay())]


@expect([True, None, 0, False, False, "alias", [900, 800], "acme", None, None, "other"])
def request_attributes():
    names = "id root_id correlation_id parent_id retries is_eager called_directly shadow timelimit tenant eta group"
    options = {"shadow": "alias", "time_limit": 900, "soft_time_limit": 800, "headers": {"tenant": "acme"}}
    result = done(work.read_request.apply_async([*names.split(), "delivery_info"], queue="other", **options))
    *values, delivery_info = result.result
    return [set(values[:3]) == {result.id}, *values[3:], delivery_info["routing_key"]]


@expect(["wrapped", False])
def subclass_with_its_own_call():
    return done(work.wrapped.delay())


@expect(["FAILURE KeyError", "retry", "on_success"])
def hooks_that_raise():
    return [done(work.fragile.delay(hook)) for hook in ("before_start", "retry", "on_success")]


@expect([[3, 7], "FAILURE RuntimeError"])
def tasks_inside_a_task():
    return [done(work.call_in_place.delay()), done(work.wait_for_another.delay())]


@expect(True)
def task_logger():
    result = done(work.log.delay())
    return f"jobs.work.log[{result.id}]: a line from a task" in (FOLDER / "worker.log").read_text()


@expect(["new", "celery"])
def retry_with_new_arguments():
    return done(work.retry_once.delay("old", args=["new"]))


@expect([1, "celery"])
def retry_inside_a_transaction():
    return done(work.retry_once.delay(1, in_transaction=True))


@expect([1, "other"])
def retry_in_another_queue():
    return done(work.retry_once.delay(1, queue="other", in_transaction=True))


@expect(2)
def autoretry():
    return done(work.flaky.delay(2))


@expect(["FAILURE KeyError", "FAILURE MaxRetriesExceededError"])
def exhausted_retries():
    return [done(work.flaky.delay(3)), done(work.retry_forever.delay())]


@expect(["PENDING", "PARKED"])
def ignore():
    return [after("task_postrun", one) for one in (work.throw.delay("Ignore"), work.keep_own_state.delay())]


@expect("FAILURE Reject")
def reject():
    return done(work.throw.delay("Reject", requeue=False))


@expect(0)
def reject_and_requeue():
    return done(work.requeue_once.delay())


@expect(["PENDING", "PENDING"])
def ignore_result():
    results = [work.quiet.delay(), work.add.apply_async((1, 2), ignore_result=True)]
    return [after("task_success", one) for one in results]


@expect(3)
def reused_id():
    first = after("task_postrun", work.fail.delay())
    return after("task_success", work.add.apply_async((1, 2), task_id=first.id))


@expect([True, True])
def countdown_and_eta():
    now = datetime.now(UTC)
    results = [work.clock.apply_async(countdown=2), work.clock.apply_async(eta=now + timedelta(seconds=2))]
    return [done(one).result > now.timestamp() + 1.9 for one in results]


@expect(["REVOKED", 3])
def expires():
    return [done(work.add.apply_async((1, 2), expires=seconds)) for seconds in (-1, 3600)]


@expect(True)
def rate_limit():
    now = time.time()
    results = [work.limited_clock.delay() for _ in range(4)]
    return max(done(one).result for one in results) > now + 2.9


@expect(["STARTED", ["hostname", "pid"], "released"])
def track_started():
    result = started(work.gated.delay())
    return [result.state, sorted(result.info), release(result)]


@expect(["PROGRESS", {"done": 1}, "released"])
def update_state():
    result = started(work.gated.delay(progress={"done": 1}))
    return [result.state, result.info, release(result)]


@expect(["FAILURE SoftTimeLimitExceeded", "survived"])
def soft_time_limit():
    results = [work.gated.apply_async(kwargs={"survives": one}, soft_time_limit=5) for one in (False, True)]
    return [done(one) for one in results]


@expect("REVOKED")
def revoke_before_the_start():
    call = work.add.s(1, 2)
    current_app.control.revoke(call.freeze().id, reply=True, limit=1, timeout=100)
    return after("task_revoked", call.delay())


@expect("released")
def revoke_lets_a_running_task_finish():
    result = started(work.gated.delay())
    current_app.control.revoke(result.id, reply=True, limit=1, timeout=100)
    return after("task_success", release(result))


@expect("REVOKED")
def revoke_and_terminate():
    result = started(work.gated.delay())
    result.revoke(terminate=True)
    return after("task_revoked", result)


@expect([{"ok": "pong"}, ["celery", "other"], True, ["jobs.work.gated", [], {"survives": False}], "released"])
def inspection():
    result = started(work.gated.delay(survives=False))
    inspect = current_app.control.inspect(limit=1, timeout=100)
    [(node, pong)] = current_app.control.ping(limit=1, timeout=100)[0].items()
    [active] = until(lambda: [one for one in inspect.active()[node] if one["id"] == result.id])
    queues = sorted(one["name"] for one in inspect.active_queues()[node] if one["name"] != DJANGO_QUEUE)
    is_registered = "jobs.work.add" in inspect.registered()[node]
    return [pong, queues, is_registered, [active["name"], active["args"], active["kwargs"]], release(result)]
