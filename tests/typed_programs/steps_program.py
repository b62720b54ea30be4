"""Steps, for tools/typed_programs.py."""

import asyncio
from typing import Any, TypedDict, assert_type

from orbit_sdk import AsyncContext, Context, NotDone
from orbit_sdk.contrib.django import AsyncTaskContext, TaskContext


class Parcel(TypedDict):
    grams: int


def ship(parcel: Parcel) -> None: ...


def migrate(name: str, atomic: bool) -> None: ...


def log(*parts: str, **fields: int) -> None: ...


def charge(order_id: int, cents: float = 0, *, note: str = "") -> str:
    return f"{order_id} {cents} {note}"


def find_charge(order_id: int) -> NotDone:
    return NotDone()


def book(day: int, names: list[str | None], city: str, nights: int, rooms: int = 1, note: str = "") -> None: ...


async def fetch(url: str) -> int:
    return len(url)


def untyped() -> Any: ...


def in_a_django_task(context: TaskContext) -> str:
    assert_type(context.step("a", charge, 1), str)
    assert_type(context.using(once=True).step("a", charge, 1), str)
    context.step("a", lambda: 1)
    context.step("a", max, 1, 2)
    context.step("a", ship, {"grams": 1})
    context.step("a", log, "b", "c", d=1)
    context.step("a", charge, order_id=1)
    context.step("a", book, 1, [None], "c", 2, 3, note="d")
    context.sleep("a", 1)
    context.step("a", charge, 1, note="b", atomic=True)  # mistake
    context.step("a", charge, 1, once=True)  # mistake
    context.step("a", charge, 1, refused=KeyError)  # mistake
    context.step("a", charge, "1")  # mistake
    context.step("a", charge)  # mistake
    context.step("a", charge(1))  # mistake
    context.step(charge, 1)  # mistake
    context.step("a", charge, 1, 2, True)  # mistake
    context.step("a", charge, 1, note=2)  # mistake
    context.step("a", book, 1, [], "c", 2, "3")  # mistake
    print(context.step("a", charge, 1) + 1)  # mistake
    return context.step("a", len, "b")  # mistake


async def in_an_async_handler(ctx: AsyncContext) -> int:
    assert_type(await ctx.step("a", fetch, "b"), int)
    assert_type(await ctx.step("a", lambda: fetch("b")), int)
    assert_type(await ctx.step("a", charge, 1), str)
    print((await ctx.step("a", untyped)).anything)
    await asyncio.gather(ctx.step("a", fetch, "b"), ctx.sleep("b", 1))
    await asyncio.create_task(ctx.wait_for("a"))
    await ctx.step("a", fetch, 1)  # mistake
    await ctx.step("a", charge, "1")  # mistake
    return await ctx.step("a", charge, 1)  # mistake


def report(context: TaskContext) -> None:
    context.progress(50, context.task_result.id)


async def without_await(context: AsyncTaskContext) -> str:
    report(context)
    context.step("a", fetch, "b")  # mistake
    context.step("a", charge, 1)  # mistake
    context.using(once=True).step("a", charge, 1)  # mistake
    context.sleep("a", 1)  # mistake
    context.wait_for("a")  # mistake
    context.wait_for_any(["a", "b"])  # mistake
    print(context.wait_for("a")["by"])  # mistake
    return context.step("a", charge, 1)  # mistake


async def with_the_plain_annotation(ctx: Context) -> None:
    assert_type(await ctx.step("a", fetch, "b"), int)
    await ctx.sleep("a", 1)
    ctx.step("a", fetch, "b")  # mistake


def with_options(context: TaskContext) -> str:
    payment: str = context.using(once=True, refused=KeyError).step("a", charge, 1, note="b")
    context.using(once=True, reconcile=find_charge, reconcile_after=60).step("a", charge, 1)
    context.using(atomic=True).step("a", migrate, name="b", atomic=False)
    context.using(atomic="default").step("a", ship, {"grams": 1})
    context.using(once=True).step("a", book, 1, ["b"], "c", 2, 3, "d")
    context.using(once=True).step("a", book, 1, ["b"], "c", 2, "3")  # mistake
    context.using(onec=True).step("a", log)  # mistake
    context.using(once="yes").step("a", log)  # mistake
    context.using(once=True).step("a", charge, 1, reconcile=find_charge)  # mistake
    context.using(once=True).sleep("a", 1)  # mistake
    return payment


async def with_options_in_an_async_handler(ctx: AsyncContext) -> None:
    assert_type(await ctx.using(once=True).step("a", fetch, "b"), int)
    assert_type(await ctx.using(atomic=True).step("a", charge, 1), str)
    await ctx.using(once=True).step("a", fetch, 1)  # mistake
