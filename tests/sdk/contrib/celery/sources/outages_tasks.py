# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401, F821
from django.core.checks import run_checks
from orbit_sdk.worker.running import processes

processes.KILL_SECONDS = 0.1


def meet(name, other):
    Written.objects.count()  # This would begin a snapshot.
    reach(name, "met")
    wait_for(f"{other}.met")


def note_if_alive(name, pid):
    from tests.support.sdk.node_project import command_of

    if command_of(pid):
        reach(name, "overlap")


def limit_key(name, count):
    queue = client().get_queue(task_of(name).queue_id)
    client().update_queue(queue.queue_id, queue.revision, key_max_running=count)


capped = define("capped", orbit={"fairness_key": lambda: "one"})
keyed = define("keyed", orbit={"resource_key": lambda: "one"})


def hold(name, gate):
    reach(name, "held")
    wait_for(gate)
