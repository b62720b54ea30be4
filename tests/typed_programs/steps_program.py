"""Steps, for tools/typed_programs.py."""

from typing import TypedDict

from orbit_sdk import Context, NotDone
from orbit_sdk.contrib.django import TaskContext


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


def in_a_django_task(context: TaskContext) -> str:
    payment: str = context.step("a", charge, 1)
    context.step("a", lambda: 1)
    context.step("a", lambda: 1, once=True)
    context.step("a", max, 1, 2)
    context.step("a", ship, {"grams": 1})
    context.step("a", ship, {"grams": 1}, once=True)
    context.step("a", log, "b", "c", d=1, once=True)
    context.step("a", charge, 1, 2, once=True, refused=(KeyError, ValueError))
    context.step("a", charge, 1, note="b", atomic=True)  # mistake
    context.step("a", charge, 1, 2, note="b", once=True)
    context.step("a", charge, order_id=1, once=True)
    context.step("a", book, 1, ["b"], "c", nights=2, once=True)
    context.step("a", book, 1, [None], "c", 2, note="d", once=True)
    context.step("a", book, 1, ["b"], "c", 2, 3, note="d", once=True)
    context.step("a", charge, "1")  # mistake
    context.step("a", charge)  # mistake
    context.step("a", charge(1))  # mistake
    context.step(charge, 1)  # mistake
    context.step("a", charge, 1, 2, True)  # mistake
    context.step("a", charge, "1", once=True)  # mistake
    context.step("a", charge, once=True)  # mistake
    context.step("a", charge, 1, note=2, once=True)  # mistake
    context.step("a", charge, 1, onec=True)  # mistake
    context.step("a", charge, 1, once="yes")  # mistake
    context.step("a", charge, 1, once=True, refused=("declined",))  # mistake
    context.step("a", book, 1, [], "c", "2", once=True)  # mistake
    context.step("a", book, 1, [], "c", 2, "3")  # mistake
    return payment


async def in_an_async_handler(ctx: Context) -> None:
    await ctx.step("a", fetch, "b", once=True)
    await ctx.step("a", charge, 1)
    await ctx.step("a", fetch, 1)  # mistake
    await ctx.step("a", charge, "1", once=True)  # mistake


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


async def with_options_in_an_async_handler(ctx: Context) -> None:
    await ctx.using(once=True).step("a", fetch, "b")
    await ctx.using(atomic=True).step("a", charge, 1)
    await ctx.using(once=True).step("a", fetch, 1)  # mistake
