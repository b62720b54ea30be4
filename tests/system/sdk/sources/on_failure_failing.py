# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from datetime import timedelta
from django.dispatch import receiver
from django.utils import timezone
from orbit_sdk import RetryPolicy, Unknown
from django.tasks.signals import task_finished
from orbit_sdk.contrib.django.models import OutboxEntry


@task(retry=5)
def failed(name, state, error):
    with open("calls", "a") as calls:
        calls.write(f"{name} {state} {error and error['code']}\n")


@task(retry=1, on_failure=failed)
def export(name):
    if name == "lost":
        held.func(name)
    if name != "good":
        raise Unknown if name == "decided" else ValueError


@task(on_failure=failed)
async def awaited(name):
    raise ValueError


@task(retry=1, atomic=True, on_failure=failed)
def atomic(name):
    raise ValueError


@task(retry=1, process=True, on_failure=failed)
def killed(name):
    os.kill(os.getpid(), 9)


@task(retry=RetryPolicy.safe(2, initial_backoff_ms=3_600_000), expires_in=3600)
def borderline():
    raise ValueError


@receiver(task_finished)
def note(task_result, **kwargs):
    if task_result.task.name == "borderline":
        Path(f"{task_result.metadata['task_id']}.{task_result.metadata['will_retry']}").touch()


def fail():
    from jobs.late import undeclared

    client, later = export.get_backend().client, export.using(run_after=timezone.now() + timedelta(days=1))
    waiting = later.enqueue("canceled")
    borderline.enqueue_many([((), {})] * 20)
    for one in (export, awaited, atomic, killed, undeclared):
        one.enqueue(one.name)
    export.using(sensitive=True).enqueue("sensitive")
    export.using(key="taken").enqueue("good").wait(200)
    OutboxEntry.objects.filter(key="taken").delete()
    export.using(key="taken").enqueue("refused")
    row = client.get_task(export.enqueue("decided").wait(200).id)
    client.reconcile_task(row.task_id, row.revision, "FAILED", "There is no file.")
    waiting.cancel()


def fail_without_worker():
    export.enqueue("unsent").cancel()
    export.using(expires_in=0.001).enqueue("expired")
