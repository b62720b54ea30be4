# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from django.db import transaction
from orbit_sdk import RetryPolicy

OPTIONS = {"retry": RetryPolicy.safe(2, initial_backoff_ms=200), "sequence_key": lambda name, number: name}


def record(name, number):
    if number == 2 and not Path(f"{name}.failed").exists():
        Path(f"{name}.failed").touch()
        raise ValueError
    with open(f"{name}.order", "a") as order:
        order.write(f"{number} ")


@task(**OPTIONS)
def blocking(name, number):
    record(name, number)


@task(**OPTIONS)
async def awaited(name, number):
    record(name, number)


@task(atomic=True, **OPTIONS)
def atomic(name, number):
    record(name, number)


@task(process=True, **OPTIONS)
def forked(name, number):
    record(name, number)


@task(steps=True, takes_context=True, sequence_key="parent")
def parent(context):
    context.gather([context.child(blocking, ["children", number]) for number in range(35)])


def run():
    with transaction.atomic():
        kinds = [(blocking, awaited, atomic, forked)[n % 4].enqueue("kinds", n) for n in range(10)]
        fair = [blocking.using(fairness_key=str(n // 70), priority=n).enqueue("fair", n) for n in range(80)]
    once = blocking.using(retry=1, key=lambda name, number: f"{name}/{number}")
    halted = once.enqueue_many([(("halted", n), {}) for n in range(5)])
    skipped = once.using(sequence_on_failure="continue").enqueue_many([(("skipped", n), {}) for n in range(5)])
    for result in (parent.enqueue(), kinds[-1], fair[-1], halted[2], skipped[-1]):
        result.wait(200)
    client = blocking.get_backend().client
    reason = client.get_task(halted[-1].id).waiting.reason
    client.replay_task("again", client.get_task(halted[2].id).task_id)
    halted[-1].wait(200)
    return reason
