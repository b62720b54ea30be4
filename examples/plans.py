"""Create a plan (a schedule), watch it fire, then change, pause and trigger it, and see a firing rejected.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/python examples/plans.py

The plans are always paused at the end, because an active plan fires indefinitely. The script exits with a nonzero
status on any unexpected result.
"""

import secrets
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from orbit_sdk import Context, OrbitClient, RevisionConflict, SubmitTask, TaskState, Worker

SCENE_SECONDS = 25


def main() -> None:
    signal.alarm(SCENE_SECONDS)
    run = secrets.token_hex(4)
    with OrbitClient.from_env() as orbit:
        queue = orbit.create_queue(f"plans-{run}")
        worker = Worker.from_env(queues=[queue.queue_id], concurrency=2, drain_timeout=10)
        rendered: Counter[str] = Counter()

        @worker.handler(f"report.render.{run}")
        def render(ctx: Context, payload: Any) -> str:
            rendered[payload["format"]] += 1
            return str(payload["format"])

        def report(form: str) -> SubmitTask:
            return SubmitTask(queue=queue.queue_id, handler=f"report.render.{run}", payload={"format": form})

        with worker, ExitStack() as at_the_end:
            say("1. A plan that renders a report every second")
            every_second = orbit.plan_definition(report("html"), interval_ms=1000, misfire="SKIP", overlap="ALLOW")
            plan = orbit.create_plan(f"report-{run}", every_second)
            at_the_end.callback(orbit.pause_plan, plan.plan_id, note="the example is over")
            until(lambda: rendered["html"] >= 2)

            say("2. A new version renders another format; it fires after it is activated")
            as_pdf = orbit.plan_definition(report("pdf"), interval_ms=1000, misfire="SKIP", overlap="ALLOW")
            version = orbit.create_plan_version(plan.plan_id, as_pdf)
            try:
                orbit.activate_plan(plan.plan_id, version.version, plan.revision)
                raise AssertionError("an activation with a stale revision must be rejected")
            except RevisionConflict as conflict:
                say(f"   activation with a stale revision: {conflict.code}; reloaded the plan")
            orbit.activate_plan(plan.plan_id, version.version, orbit.get_plan(plan.plan_id).revision)
            until(lambda: rendered["pdf"] >= 1)

            say("3. The queue is full: the rejected firing is recorded with the reason")
            orbit.update_queue(queue.queue_id, orbit.get_queue(queue.queue_id).revision, max_unfinished=0)
            refused = until(lambda: [f for f in orbit.list_plan_firings(plan.plan_id) if f.status == "REFUSED"])[0]
            assert refused.error is not None and refused.task_id is None
            say(f"   {refused.status} {refused.error['code']}")
            orbit.update_queue(queue.queue_id, orbit.get_queue(queue.queue_id).revision, max_unfinished=None)

            say("4. A paused plan fires only when triggered; two triggers with the same key create one task")
            assert orbit.pause_plan(plan.plan_id, note="stock-taking").next_fire_times == ()
            accepted = orbit.trigger_plan(f"by-hand-{run}", plan.plan_id)
            again = orbit.trigger_plan(f"by-hand-{run}", plan.plan_id)
            assert (again.task_id, again.deduplicated) == (accepted.task_id, True)
            assert orbit.wait_task(accepted.task_id, timeout=SCENE_SECONDS).state is TaskState.SUCCEEDED

            say("5. A plan with a time zone: 07:30 on working days in Shanghai is 23:30 UTC on the previous day")
            by_clock = orbit.plan_definition(
                report("html"), cron="30 7 * * 1-5", timezone="Asia/Shanghai", misfire="FIRE_ONCE", overlap="SKIP"
            )
            mornings = orbit.create_plan(f"mornings-{run}", by_clock)
            at_the_end.callback(orbit.pause_plan, mornings.plan_id, note="the example is over")
            assert {moment.strftime("%H:%M") for moment in mornings.next_fire_times} == {"23:30"}
            assert len(mornings.next_fire_times) == 5
            assert worker.close() == 0

        found = list(orbit.list_plan_firings(plan.plan_id))
    fired = [one.task_id for one in found if one.status == "ACCEPTED"]
    assert len(fired) == len(set(fired)), "each firing must create exactly one task"
    assert {one.version for one in found} == {1, 2}
    say("done: 2 versions fired, 1 refusal shown, 1 trigger, 2 plans paused")


def say(line: str) -> None:
    print(line, flush=True)


def until[T](look: Callable[[], T | None]) -> T:
    """Poll `look` until it returns a value. The alarm signal enforces the timeout."""
    while not (found := look()):
        time.sleep(0.1)
    return found


if __name__ == "__main__":
    main()
