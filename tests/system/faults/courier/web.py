"""Enqueues, cancels and replays deliveries until the file `stop` exists. Run it in the folder of the fault run."""

import itertools
import json
import random
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import django
from django.db import Error, connection, transaction
from django.utils import timezone

from orbit_sdk import OrbitError

PAUSE_SECONDS = 0.6
CARRIERS = 2  # fairness keys
FATES = 2 * ["arrives", "raises", "snoozes", "lingers", "holds its key", "is canceled", "expires", "vanishes"]
FATES += ["holds its queue", "dies", "is withdrawn", "is refused"]


def main() -> None:
    django.setup()
    from tests.system.faults.courier import tasks

    dice = random.Random()
    for round_number in itertools.count():
        to_cancel = []
        try:
            for number, fate in enumerate(dice.sample(FATES, len(FATES))):
                time.sleep(PAUSE_SECONDS)
                if Path("stop").exists():
                    return
                task = tasks.deliver_in_child if fate == "dies" else dice.choice([tasks.deliver, tasks.deliver_once])
                task = task.using(fairness_key=f"carrier {dice.randrange(CARRIERS)}")
                result = enqueue(task, f"{round_number}.{number}", fate)
                if fate == "raises":
                    _replay_newest_failure(task)
                if fate == "is canceled":
                    to_cancel.append(result)
                elif fate == "arrives" and to_cancel:
                    to_cancel.pop().cancel()
        except (Error, OrbitError) as error:  # The audit reads what was committed.
            tasks.history().write("round abandoned", error=repr(error))
            connection.close()


@transaction.atomic
def enqueue(task: Any, parcel: str, fate: str) -> Any:
    from orbit_sdk.contrib.django.outbox import entries

    if fate == "expires":
        task = task.using(expires_in=3)
    elif fate == "is canceled":
        task = task.using(run_after=timezone.now() + timedelta(seconds=10))
    result = task.enqueue(parcel, fate)
    if fate == "is withdrawn":
        result.cancel()
    elif fate == "is refused":  # `enqueue()` itself would reject this value.
        entry = entries.find(result.id)
        assert entry is not None
        entry.request = json.dumps(json.loads(entry.request) | {"attempt_timeout_ms": 1}, separators=(",", ":"))
        entry.save()
    return result


def _replay_newest_failure(task: Any) -> None:
    client = task.get_backend().client
    if failed := next(client.list_tasks(handler=task.module_path, dead=True, page_size=1), None):
        client.replay_task(f"replay-{failed.task_id}", failed.task_id)


if __name__ == "__main__":
    main()
