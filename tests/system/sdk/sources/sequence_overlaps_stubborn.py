# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import asyncio
from datetime import timedelta
from django.utils import timezone
from orbit_sdk import RetryPolicy


def note(name, text):
    with open(f"{name}.order", "a") as order:
        order.write(f"{text} ")


@task
def failed(*arguments, **options):
    Path("on_failure was called").touch()


def work(name):
    note(name, "start")
    while not Path(f"{name}.go").exists():
        time.sleep(0.05)
    note(name, "end")


@task(on_failure=failed)
def blocking(name):
    work(name)


@task(on_failure=failed)
async def awaited(name):
    note(name, "start")
    while not Path(f"{name}.go").exists():
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            continue
    note(name, "end")


@task
async def in_thread(name):
    await asyncio.to_thread(work, name)


@task(atomic=True)
def atomic(name):
    work(name)


@task(process=True)
def forked(name):
    work(name)


@task
def follow(name):
    note(name, "next")


RETRY = {"retry": RetryPolicy.safe(2, initial_backoff_ms=0)}
CASES = {
    "expires": blocking.using(expires_in=8, **RETRY),
    "expires_once": blocking.using(expires_in=8),
    "timeout": blocking.using(timeout=1, **RETRY),
    "timeout_once": blocking.using(timeout=1),
    "canceled": blocking.using(**RETRY),
    "async_expires": awaited.using(expires_in=8, **RETRY),
    "async_timeout": awaited.using(timeout=1, **RETRY),
    "async_thread": in_thread.using(timeout=1, retry=RetryPolicy.safe(1)),
    "atomic": atomic.using(expires_in=8, **RETRY),
    "process": forked.using(expires_in=8, **RETRY),
}


def run(names, key):
    options = {"sequence_on_failure": "continue"} if key == "sequence_key" else {}
    heads = {name: CASES[name].using(**{key: name}, **options).enqueue(name) for name in names}
    while not all(Path(f"{name}.order").exists() for name in names):
        time.sleep(0.05)
    followers = {name: follow.using(**{key: name}).enqueue(name) for name in names}
    heads["canceled"].cancel()
    # The process is killed. The last task is due well after every handler has lost its slot and a lease has passed.
    followers["process"].wait(200)
    follow.using(run_after=timezone.now() + timedelta(seconds=9)).enqueue("clock").wait(200)
    client = blocking.get_backend().client
    attempts = {name: list(client.task_attempts(client.get_task(head.id).task_id)) for name, head in heads.items()}
    for name in names:
        Path(f"{name}.go").touch()
    for follower in followers.values():
        follower.wait(30)
    return {name: [attempts[name][0].still_running, client.get_task(head.id).state] for name, head in heads.items()}
