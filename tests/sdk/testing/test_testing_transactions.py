"""A task that the test helpers run leaves no transaction or connection behind."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import IntegrityError, connection, connections, transaction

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


def create_twice() -> None:
    Group.objects.create(name="by the task")


def create_in_batches() -> None:
    Group.objects.bulk_create([Group(name="by the batch"), Group(name="by the task")], batch_size=1)


def create_with_sql() -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO auth_group (name) VALUES ('by the task')")


@transaction.atomic
def create_in_a_block() -> None:
    Group.objects.create(name="by the block")
    create_twice()


@pytest.mark.each_engine
@pytest.mark.django_db
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("violate", [create_twice, create_in_batches, create_with_sql, create_in_a_block])
def test_a_database_error_undoes_only_what_it_would_in_a_worker(violate: Callable[[], None], is_async: bool) -> None:
    def handle(ctx: Context, payload: None) -> None:
        Group.objects.create(name="by the task")
        for attempt in (create_twice, violate):
            with suppress(IntegrityError):
                attempt()
        Group.objects.create(name="by the task, later")
        violate()

    async def handle_async(ctx: Context, payload: None) -> None:
        await sync_to_async(handle)(ctx, payload)

    error = run_handler(handle_async if is_async else handle, None).error

    assert error is not None and error.code == "IntegrityError"
    assert {one.name for one in Group.objects.filter(name__startswith="by the")} == {
        "by the task",
        "by the task, later",
    }


@pytest.mark.django_db
def test_a_test_counts_only_the_queries_of_the_task(django_assert_num_queries) -> None:
    with django_assert_num_queries(2):
        run_handler(lambda ctx, payload: (create_twice(), Group.objects.bulk_create([Group(name="other")])), None)
