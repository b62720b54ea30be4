"""Measures how long a claim takes at a backlog: `python -m bench.claims SAMPLES` prints JSON.

Each sample claims 8 tasks through `claims.claim` and hands them back.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
    import django

    django.setup()
    from tasks_app import ids
    from tasks_app.attempt_items import Claimant, Held
    from tasks_app.domain.tasks import claims, releases
    from tasks_app.states import Policy

    order_json: dict[str, Any] = json.loads(sys.argv[1])
    session_id = ids.new_id(time.time_ns() // 1000)
    claimant = Claimant(
        application_id=order_json["application_id"],
        namespace_id=order_json["namespace_id"],
        queue_ids=(order_json["queue_id"],),
        handler_refs=tuple(order_json["handler_refs"]),
        resource_keys=True,
        policy=Policy.AGED,
        session_id=session_id,
    )
    order = claims.ClaimOrder(claimant, claimant.queue_ids, limit=8)
    times: list[float] = []
    claimed = 0
    for _ in range(order_json["samples"]):
        begin = time.perf_counter()
        outcome = claims.claim(order)
        times.append((time.perf_counter() - begin) * 1000)
        claimed += len(outcome.offers)
        releases.release(
            [
                Held(offer.task.task_id, str(offer.task.attempt_id), offer.task.fencing_token, offer.task.namespace_id)
                for offer in outcome.offers
            ]
        )
    print(json.dumps({"ms": times, "claimed": claimed}))


if __name__ == "__main__":
    main()
