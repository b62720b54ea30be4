"""Django tasks, for tools/typed_programs.py."""

from datetime import UTC, datetime, timedelta
from typing import Any, assert_type
from zoneinfo import ZoneInfo

from orbit_sdk import Debounce, Done, NotDone, RetryPolicy, Schedule
from orbit_sdk.contrib.django import Task, TaskContext, TaskResult, task


@task
def confirm(order_id: int, note: str = "") -> str:
    return f"{order_id} {note}"


@task(timeout=30, queue_name="links", priority=5, unique=True, sensitive=True)
async def check_link(url: str) -> int:
    return len(url)


@task
async def count(rows: dict[str, Any]) -> int | None:
    return len(rows)


@task(retry=3)
def load(order_id: int) -> Any:
    return order_id


@task(takes_context=True)
def confirm_all(context: TaskContext, order_ids: list[int]) -> int:
    context.log.info("Attempt %s of %s", context.attempt, context.task_result.id)
    context.publish(confirm, args=(order_ids[0],))
    context.progress("half")  # mistake
    context.progres(50)  # mistake
    return context.attempt


@task(takes_context=True, steps=True)
async def crawl(context: TaskContext, page: dict[str, Any]) -> bool:
    await context.sleep("pause", timedelta(minutes=1))
    return bool(page)


def find_charge(order_id: int) -> Done | NotDone:
    return Done(order_id) if order_id else NotDone()


def options(flag: bool) -> None:
    task(retry=RetryPolicy.safe(3), retry_on=(ConnectionError, TimeoutError), expires_in=timedelta(hours=1))
    task(key=lambda order_id: f"order-{order_id}", resource_key="printer", unique="all")
    task(fairness_key=lambda order, note="": order["customer"], unique=lambda a, b, c: f"{a}{b}{c}")
    task(debounce=Debounce(lambda order_id: f"order-{order_id}", 5))
    task(reconcile=find_charge, reconcile_after=60, on_settled=confirm)
    task(schedule="0 3 * * *", timezone=ZoneInfo("UTC"), aliases=["old"], atomic="default", process=True)
    task(key=str, resource_key=lambda: "a", fairness_key="{0}-{name}".format)
    task(takes_context=flag)
    task(retries=3)  # mistake
    task(retry="3")  # mistake
    task(retry_on=ValueError())  # mistake
    task(priority="high")  # mistake
    task(unique=1.5)  # mistake
    task(sensitive="link")  # mistake
    task(key=find_charge)  # mistake
    task(aliases="old")  # mistake
    task(on_settled=find_charge)  # mistake
    task(takes_context=True, timeout="30")  # mistake
    task(run_after=datetime.now(UTC))  # mistake


def arguments(context: TaskContext) -> None:
    confirm.enqueue(order_id=1, note="a")
    confirm.using(run_after=datetime.now(UTC), priority=1, key="a", retry=None, unique=False).enqueue(1)
    confirm_all.using(timeout=1).call(context, [1])
    confirm.enqueue("1")  # mistake
    confirm.enqueue()  # mistake
    confirm.enqueue(1, nte="a")  # mistake
    confirm.using(priority=1).enqueue("1")  # mistake
    confirm.using(run_after=60)  # mistake
    confirm.using(queue="mail")  # mistake
    confirm.using(steps=True)  # mistake
    confirm.call("1")  # mistake
    confirm.delay(1)  # mistake
    confirm(1)  # mistake
    check_link.enqueue(1)  # mistake
    load.enqueue("1")  # mistake
    confirm_all.enqueue(context, [1])  # mistake
    confirm_all.call([1])  # mistake
    crawl.enqueue(1)  # mistake
    task(find_charge, retry=3).enqueue("1")  # mistake


def results() -> None:
    result = confirm.enqueue(1)
    assert_type(result, TaskResult[str])
    assert_type(result.wait(timeout=10).return_value, str)
    assert_type(confirm.get_result(result.id).return_value, str)
    assert_type(confirm.enqueue_many([((1,), {})]), list[TaskResult[str]])
    assert_type(check_link.enqueue("a").return_value, int)
    assert_type(check_link.call("a"), int)
    assert_type(count.enqueue({}).return_value, int | None)
    assert_type(confirm_all.enqueue(order_ids=[1]).return_value, int)
    assert_type(crawl.enqueue({}).return_value, bool)
    if result.status == "FAILED":
        print(result.errors[0].exception_class, result.metadata["orbit_state"], result.task.name)
    result.cancel()
    print(result.return_value + 1)  # mistake
    print(result.value)  # mistake


async def in_a_coroutine() -> None:
    result = await check_link.aenqueue("a")
    assert_type((await result.wait_async()).return_value, int)
    assert_type(await confirm.aget_result("id"), TaskResult[str])
    assert_type(await confirm.acall(1), str)
    await confirm.aenqueue("1")  # mistake


def start(one: Task[[str], int]) -> TaskResult[int]:
    return one.enqueue("a")


def annotations() -> list[Task[..., object]]:
    start(check_link)
    start(confirm)  # mistake
    return [confirm, check_link, confirm_all]


@task(schedule=[Schedule("eu", "@daily", args=["eu"])])
def sync_stock(region: str) -> None: ...


async def schedules() -> None:
    sync_stock.set_schedule("us", "@daily", kwargs={"region": "us"}, timezone="UTC")
    sync_stock.set_schedule("us", 60)  # mistake
    await sync_stock.adelete_schedule("us")
