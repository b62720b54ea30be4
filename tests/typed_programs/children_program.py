"""Child tasks, for tools/typed_programs.py."""

from collections.abc import Sequence
from typing import Any, Literal, TypedDict, assert_type

from django.tasks import task as django_task

from orbit_sdk import Accepted, App, AsyncContext, ChildFailed, Context, SubmitTask
from orbit_sdk.contrib.django import AsyncTaskContext, Task, TaskContext, task

app = App()


class Parcel(TypedDict):
    grams: int


@task
def label(item: int, note: str = "") -> str:
    return f"{item} {note}"


@task(takes_context=True)
async def weigh(context: AsyncTaskContext, parcel: Parcel, names: list[str | None]) -> int:
    return context.attempt + parcel["grams"] + len(names)


@task
def clean() -> None: ...


@task
def total(*numbers: float, scale: int = 1) -> float:
    return sum(numbers) * scale


@task
def notify(*, to: str) -> bool:
    return bool(to)


@task
def export(kind: Literal["csv", "pdf"], rows: list[float], page: int = 1, size: int = 9) -> None: ...


@django_task
def plain(item: int) -> bytes:
    return bytes(item)


@app.task
def resize(ctx: Context, width: int, height: int = 0) -> list[int]:
    return [ctx.attempt, width, height]


@app.task
async def fetch(url: str) -> int:
    return len(url)


def arguments(context: TaskContext, any_task: Task[..., Any], unknown: Any, many: Sequence[float]) -> None:
    assert_type(context.child(label, args=(1,)), SubmitTask[str])
    assert_type(context.child(label, (1, "a"), priority=1), SubmitTask[str])
    assert_type(context.child(label.using(priority=1), args=[1]), SubmitTask[str])
    assert_type(context.child(label, args=(1,), kwargs={"note": "a"}), SubmitTask[str])
    assert_type(context.child(notify, kwargs={"to": "a"}), SubmitTask[bool])
    assert_type(context.child(clean), SubmitTask[None])
    assert_type(context.child(plain, args=(1,)), SubmitTask[bytes])
    assert_type(context.child(resize, args=(1,)), SubmitTask[list[int]])
    assert_type(context.child(fetch, args=("a",)), SubmitTask[int])
    context.child(weigh, args=({"grams": 1}, ["a"]))
    context.child(export, args=("csv", []))
    context.child(export, args=("csv", [1], 2))
    context.child(export, args=("csv", [1.5], 2, 3))
    context.child(total)
    context.child(total, args=(1, 2.5))
    context.child(total, args=tuple(many))
    context.child(any_task, args=(1, "a"))
    context.child(unknown, args=(1, "a"))
    context.child("handler", {"any": "payload"}, version="v2")
    context.child(label, args=("1",))  # mistake
    context.child(label, (1, 2))  # mistake
    context.child(label, args=(1, "a", 3))  # mistake
    context.child(export, args=("doc", []))  # mistake
    context.child(export, args=("csv", [], 2, "3"))  # mistake
    context.child(label, args=())  # mistake
    context.child(label, args=1)  # mistake
    context.child(label)  # mistake
    context.child(notify)  # mistake
    context.child(label, args=(1,), priorty=1)  # mistake
    context.child(plain, args=("1",))  # mistake
    context.child(resize, args=("1",))  # mistake
    context.child(fetch, args=(1,))  # mistake
    context.child(len, args=("a",))  # mistake
    context.child("handler", args=(1,))  # mistake


async def publishing(ctx: AsyncContext) -> None:
    assert_type(ctx.publish(label, args=(1,), key="a"), Accepted)
    assert_type(await ctx.apublish(fetch, ("a",)), Accepted)
    ctx.publish("handler", 1, key="a")
    ctx.publish(clean)
    ctx.publish(export, args=("csv", []))
    ctx.publish(label, args=[1])
    ctx.publish(notify, kwargs={"to": "a"})
    ctx.publish(label, args=("1",))  # mistake
    await ctx.apublish(fetch)  # mistake
    ctx.apublish(clean)  # mistake


def results(context: TaskContext, children: list[SubmitTask]) -> list[int]:
    labels = [context.child(label, args=(item,)) for item in range(3)]
    assert_type(context.gather(labels, name="labels", strict=False), list[str])
    assert_type(context.gather(context.child(label, args=(item,)) for item in range(3)), list[str])
    assert_type(context.gather(labels, return_exceptions=True), list[str | ChildFailed])
    assert_type(context.gather(children), list[Any])
    text, size = context.gather((context.child(label, args=(1,)), context.child(fetch, args=("a",))))
    assert_type(text, str)
    assert_type(size, int)
    context.gather([context.child(label, args=(1,)), context.child(fetch, args=("a",))])
    context.gather([label])  # mistake
    context.gather(labels[0])  # mistake
    print(context.gather(labels)[0] + 1)  # mistake
    print(context.gather(labels, return_exceptions=True)[0] + "a")  # mistake
    return context.gather(labels)  # mistake


async def in_a_coroutine(context: AsyncTaskContext) -> list[str]:
    labels = [context.child(label, args=(item,)) for item in range(3)]
    assert_type(await context.gather(labels), list[str])
    assert_type(await context.gather(labels, return_exceptions=True), list[str | ChildFailed])
    assert_type(await context.gather((labels[0], context.child(clean), labels[1])), tuple[str, None, str])
    context.gather(labels)  # mistake
    return context.gather(labels)  # mistake
