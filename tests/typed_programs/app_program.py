"""App tasks, for tools/typed_programs.py."""

from typing import Any, TypedDict, assert_type

from orbit_sdk import App, Context, Priority, Schedule, TaskHandle, chain
from orbit_sdk.app import AppTask

app = App()


class Parcel(TypedDict):
    grams: int


@app.task
def ship(parcel: Parcel, labels: list[str | None]) -> None: ...


@app.task
def send(to: str, subject: str = "Hello") -> str:
    return to + subject


@app.task(queue="links", retry=3, unique=lambda url: url)
async def fetch(url: str) -> int:
    return len(url)


@app.task
def store(ctx: Context, row: dict[str, Any]) -> int:
    return ctx.attempt + len(row)


@app.task(steps=True, step_retry=5, tags="links")
async def crawl(ctx: Context, url: str) -> bool:
    return ctx.attempt > len(url)


@app.task(takes_context=True)
def render(context: Context, page: int) -> str:
    return context.attempt_id * page


@app.task(takes_context=True)
async def upload(context: Context, row: dict[str, Any]) -> float:
    return context.started_at + len(row)


@app.task
def load(page: int) -> Any:
    return page


@app.task
def total(*numbers: int, **named: int) -> int:
    return sum(numbers) + len(named)


@app.task
def clean() -> None: ...


def options() -> None:
    app.task(name="send", version="v2", priority=Priority.HIGH, on_settled=send)
    send.apply_async(("a",), {"subject": "Bye"}, delay=60, key="bye", unique=True, sensitive=True)
    app.task(bind=True)  # mistake
    app.task(queue_name="mail")  # mistake
    app.task(timeout="30")  # mistake
    send.apply_async(("a",), tags=["mail"], sequence_key="a", sequence_on_failure="continue")
    send.apply_async(("a",), sequence_on_failure="skip")  # mistake
    send.apply_async(("a",), countdown=60)  # mistake


def arguments(ctx: Context) -> None:
    send.delay("a", subject="b")
    send.delay("a", "b", priority=Priority.HIGH)
    send.delay("a", subject="b", priority=1)
    send.delay(to="a", priority=None)
    store.delay({}, priority=1)
    clean.delay(priority=1)
    ship.delay({"grams": 1}, ["a"], priority=1)
    total.delay(1, 2, a=3, priority=1)
    total.delay(1, 2, 3, 4, 5, priority=1)
    chain(send.si("a"), fetch.s()).delay()
    send.delay(1)  # mistake
    send.delay()  # mistake
    send.delay("a", subjet="b")  # mistake
    send.delay("a", "b", 1)  # mistake
    send.delay(1, priority=1)  # mistake
    send.delay("a", subject=1, priority=1)  # mistake
    send.delay("a", priority="high")  # mistake
    send.si(1)  # mistake
    send(1)  # mistake
    clean.delay(1)  # mistake
    fetch.delay(1)  # mistake
    store.delay(ctx, {})  # mistake
    store({})  # mistake
    crawl.delay(1)  # mistake
    render.delay("1")  # mistake
    upload.delay(1)  # mistake


def results(ctx: Context) -> None:
    assert_type(send.delay("a"), TaskHandle[str])
    assert_type(send.delay("a", priority=1).get(timeout=20), str)
    assert_type(fetch.delay("a").get(), int)
    assert_type(fetch.apply_async(("a",)).get(), int)
    assert_type(store.delay(row={}).get(), int)
    assert_type(crawl.delay("a").get(), bool)
    assert_type(render.delay(1).get(), str)
    assert_type(upload.delay({}).get(), float)
    assert_type(send("a"), str)
    assert_type(store(ctx, {}), int)
    assert_type(render(ctx, page=1), str)
    assert_type(total(), int)
    assert_type(load(1), Any)
    print(send.delay("a").get() + 1)  # mistake


async def in_a_coroutine(ctx: Context) -> None:
    handle = await fetch.adelay("a", priority=1)
    assert_type(await handle.aget(), int)
    assert_type(await fetch("a"), int)
    assert_type(await crawl(ctx, "a"), bool)
    await fetch.adelay(1)  # mistake
    await fetch.aapply_async(("a",), delay="60")  # mistake


def start(one: AppTask[[int], str]) -> TaskHandle[str]:
    return one.delay(1, priority=1)


def annotations(any_task: AppTask[..., Any]) -> None:
    any_task.delay(1, a=2, priority=3)
    start(render)
    start(send)  # mistake


@app.task(schedule=[Schedule("eu", "@daily", args=["eu"])])
def sync_stock(region: str) -> None: ...


async def schedules() -> None:
    sync_stock.set_schedule("us", "@daily", kwargs={"region": "us"}, timezone="UTC")
    sync_stock.set_schedule("us", 60)  # mistake
    await sync_stock.adelete_schedule("us")
