"""Prints the median milliseconds of a claim of 8 tasks, which are given back after each sample.

`python -m bench.claims APPLICATION_ID NAMESPACE_ID QUEUE_ID HANDLER_REF SAMPLES`
"""

import os
import statistics
import sys
import time

import django


def main(application_id: str, namespace_id: str, queue_id: str, handler_ref: str, samples: str) -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
    django.setup()
    from tasks_app import ids
    from tasks_app.domain.core.attempts import attempts
    from tasks_app.domain.core.claims import claims
    from tasks_app.rules.attempt_items import AttemptRef, Claimant, ReleaseItem
    from tasks_app.states import Policy

    claimant = Claimant(
        application_id=application_id,
        namespace_id=namespace_id,
        queue_ids=(queue_id,),
        handler_refs=(int(handler_ref),),
        resource_keys=True,
        policy=Policy.AGED,
        session_id=ids.new_id(time.time_ns() // 1000),
    )
    request = claims.ClaimRequest(claimant, claimant.queue_ids, limit=8)
    times = []
    for _ in range(int(samples)):
        begin = time.perf_counter()
        outcome = claims.claim(request)
        times.append((time.perf_counter() - begin) * 1000)
        tasks = [offer.task for offer in outcome.offers]
        assert len(tasks) == request.limit, len(tasks)
        held = [AttemptRef(task.task_id, str(task.attempt_id), task.fencing_token, namespace_id) for task in tasks]
        attempts.move([ReleaseItem(one) for one in held])
    print(statistics.median(times))


if __name__ == "__main__":
    main(*sys.argv[1:])
