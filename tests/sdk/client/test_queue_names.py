"""Looking up a queue by name."""

import asyncio

import pytest

from orbit_sdk import (
    App,
    AsyncOrbitClient,
    BatchItem,
    Config,
    ConfigError,
    Credentials,
    InvalidRequest,
    OrbitClient,
    Worker,
    chain,
)
from orbit_sdk.client.queue_names import make_missing_queues, with_queue_lookup
from tests.sdk.fake_api import (
    OTHER,
    QUEUE,
    FakeApi,
    a_task,
    accepted_object,
    batch_item,
    batch_object,
    failure,
    queue_object,
)

ADVICE = "'later' cannot be looked up, because the credential lacks the permission queues:read. Use a credential"


def test_a_denied_lookup_names_the_permission(api: FakeApi) -> None:
    api.always = lambda seen: failure(403, "PERMISSION_DENIED")
    credentials = with_queue_lookup(Credentials(api.url, "token"))

    with pytest.raises(InvalidRequest, match=ADVICE):
        credentials.queue_id("later")
    with pytest.raises(ConfigError, match=ADVICE):
        Worker.from_credentials(credentials, queues=["later"])
    assert credentials.queue_id(OTHER) == OTHER


def test_a_client_that_can_neither_list_nor_create_queues_names_the_permission(
    api: FakeApi, client: OrbitClient
) -> None:
    api.always = lambda seen: failure(403, "PERMISSION_DENIED")
    make_missing_queues(client)

    with pytest.raises(InvalidRequest, match=f"^task.queue: {ADVICE}"):
        client.submit_task("k", a_task("later"))


def test_a_client_that_can_create_queues_need_not_list_them(api: FakeApi, client: OrbitClient) -> None:
    api.failure(403, "PERMISSION_DENIED")
    api.success({"queue": queue_object(name="later", queue_id=OTHER)}, 201)
    make_missing_queues(client)

    assert client.credentials.queue_id("later") == OTHER


def test_a_queue_that_the_list_lacks_is_unknown(api: FakeApi, client: OrbitClient) -> None:
    api.page()
    api.failure(403, "PERMISSION_DENIED")
    make_missing_queues(client)

    with pytest.raises(InvalidRequest, match="'later' is not a queue id or a known queue name"):
        client.credentials.queue_id("later")


@pytest.mark.parametrize("how", ["task", "flow", "many"])
def test_an_app_retries_a_lookup_like_a_submit(api: FakeApi, how: str) -> None:
    app = App(Config(Credentials(api.url, "token"), default_queue="later"))
    task = app.task(name="t")(lambda: None)
    send = {"task": task.delay, "flow": chain(task.s()).delay, "many": lambda: task.enqueue_many([((), {})])}[how]
    api.cut()
    api.page(queue_object(name="later"))
    api.success(*((batch_object([batch_item(0)]), 200) if how == "many" else (accepted_object(), 201)))

    send()

    app.close()
    assert [seen.method for seen in api.seen] == ["GET", "GET", "POST"]


def test_a_client_looks_a_name_up_once_across_all_pages(api, client):
    api.page(queue_object(name="early", queue_id=OTHER), cursor="more")
    api.page(queue_object(name="later"))
    api.success(accepted_object(), 201)
    api.success(accepted_object(), 201)

    client.submit_task("a", a_task("later"))
    client.submit_task("b", a_task("later"))

    assert [seen.method for seen in api.seen] == ["GET", "GET", "POST", "POST"]
    assert client.credentials.queues == {"reports": QUEUE, "early": OTHER, "later": QUEUE}


def test_a_batch_with_a_missing_queue_names_the_item_and_is_not_sent(api, client):
    api.page(queue_object(name="later"))

    with pytest.raises(InvalidRequest, match=r"^items\[1\]\.task\.queue: 'typo' is not .*: later, reports$"):
        client.submit_tasks([BatchItem("a", a_task("later")), BatchItem("b", a_task("typo"))])

    assert [seen.method for seen in api.seen] == ["GET"]


def test_a_client_or_worker_that_may_not_list_queues_names_the_permission(api, client):
    api.always = lambda seen: failure(403, "PERMISSION_DENIED")

    with pytest.raises(InvalidRequest, match=f"^task.queue: {ADVICE}"):
        client.submit_task("k", a_task("later"))
    with pytest.raises(ConfigError, match=f"^queues: {ADVICE}"):
        Worker(api.url, "token", queues=["later"])


@pytest.mark.parametrize("is_async", [False, True])
def test_submit_task_until_known_also_retries_the_lookup(api, client, is_async):
    api.cut()
    api.page(queue_object(name="later"))
    api.success(accepted_object(), 201)

    async def submit():
        async with AsyncOrbitClient(api.url, "token") as orbit:
            await orbit.submit_task_until_known("k", a_task("later"), deadline=30)

    if is_async:
        asyncio.run(submit())
    else:
        client.submit_task_until_known("k", a_task("later"), deadline=30)

    assert [seen.method for seen in api.seen] == ["GET", "GET", "POST"]
