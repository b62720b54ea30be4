"""A task that the test helpers run leaves no transaction or connection behind."""

import asyncio
from collections.abc import Callable

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, connections, transaction

from orbit_sdk import Context
from orbit_sdk.testing import run_handler


def leave_open(ctx: Context, payload: None) -> None:
    transaction.atomic().__enter__()
    Group.objects.create(name="by the task")


async def leave_open_async(ctx: Context, payload: None) -> None:
    await sync_to_async(leave_open)(ctx, payload)


@pytest.mark.django_db
@pytest.mark.parametrize("handler", [leave_open, leave_open_async])
def test_only_the_transaction_of_the_task_is_rolled_back(handler: Callable[..., object]) -> None:
    Group.objects.create(name="by the test")

    assert run_handler(handler, None).outcome == "SUCCEEDED"

    assert [group.name for group in Group.objects.filter(name__startswith="by the")] == ["by the test"]


@pytest.mark.usefixtures("database")
def test_autocommit_is_restored() -> None:
    def handle(ctx: Context, payload: None) -> None:
        transaction.set_autocommit(False)
        Group.objects.create(name="by the task")

    assert run_handler(handle, None).outcome == "SUCCEEDED"

    assert transaction.get_autocommit() and not Group.objects.filter(name="by the task").exists()


@pytest.mark.usefixtures("database")
def test_a_task_of_an_async_test_leaves_no_connection() -> None:
    used = []

    def connect() -> None:
        connection.ensure_connection()
        used.append(connections["default"])

    async def handle(ctx: Context, payload: None) -> None:
        await sync_to_async(connect)()

    async def async_test() -> None:
        run_handler(handle, None)

    asyncio.run(async_test())

    assert [one.connection for one in used] == [None]
