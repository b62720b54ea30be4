"""A workflow's records can have 64 MiB, so they are freed with its attempt, without a garbage collection."""

import gc
import weakref
from collections.abc import Iterator
from contextlib import suppress

import pytest

from orbit_sdk import App, Context
from tests.support.sdk.real_app import SECONDS
from tests.support.sdk.real_app import app as app


class Data:
    pass


@pytest.fixture(autouse=True)
def without_collections() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_records_and_variables_end_with_the_attempt(app: App) -> None:
    references = {}

    @app.task(name="alert")
    def alert() -> None: ...

    @app.task(name="plain", steps=True)
    def plain(ctx: Context) -> None:
        data = Data()
        references.update(plain_records=weakref.ref(ctx._steps.done), plain_data=weakref.ref(data))
        with suppress(ValueError):
            ctx.step("parse", int, "")
        try:
            int(ctx.step("load", str))
        except ValueError:
            alert.delay()

    @app.task(name="coroutine", steps=True)
    async def coroutine(ctx: Context) -> None:
        data = Data()
        references.update(async_records=weakref.ref(ctx._steps.done), async_data=weakref.ref(data))
        try:
            int(await ctx.step("load", str))
        except ValueError:
            await alert.adelay()

    app.ensure_queues()
    with app.worker():
        for task in (plain, coroutine, alert):
            task.delay().get(SECONDS)
        assert [name for name, reference in references.items() if reference() is not None] == []
