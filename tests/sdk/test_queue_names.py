"""Looking up a queue by name."""

import pytest

from orbit_sdk import App, Config, ConfigError, Credentials, InvalidRequest, OrbitClient, Worker, chain
from orbit_sdk.client.queue_names import make_missing_queues, with_asked_names
from tests.sdk.fake_api import OTHER, FakeApi, a_task, accepted_object, batch_item, failure, queue_object

ADVICE = "'later' cannot be looked up, because the credential lacks the permission queues:read. Use a credential"


def test_a_denied_lookup_names_the_permission(api: FakeApi) -> None:
    api.always = lambda seen: failure(403, "PERMISSION_DENIED")
    credentials = with_asked_names(Credentials(api.url, "token"))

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
    api.success(*(({"items": [batch_item(0)]}, 200) if how == "many" else (accepted_object(), 201)))

    send()

    app.close()
    assert [seen.method for seen in api.seen] == ["GET", "GET", "POST"]
