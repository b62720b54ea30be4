"""The App facade."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from orbit_sdk import App, Config, Context, Credentials, Policy, Priority, QueueConfig, Retry, RetryPolicy, SubmitTask
from orbit_sdk.app import TaskCanceled, TaskExpired, TaskFailed, TaskOutcomeUnknown
from orbit_sdk.errors import ConfigError, ConnectionLost, FailedPrecondition, InvalidRequest, WaitTimeout
from orbit_sdk.states import TaskState
from orbit_sdk.testing import InMemoryOrbit, run_handler
from tests.sdk.fake_api import QUEUE, FakeApi, queue_object


@pytest.fixture
def orbit() -> InMemoryOrbit:
    return InMemoryOrbit(queues=["default", "email"], policy="STRICT", default_priority=-2)


def make_app(orbit: InMemoryOrbit, **config: Any) -> App:
    return App(Config(credentials=orbit.credentials, **config), client=orbit)


@pytest.fixture
def app(orbit: InMemoryOrbit) -> App:
    return make_app(orbit)


@pytest.mark.smoke
def test_a_function_is_sent_and_run(app: App, orbit: InMemoryOrbit) -> None:
    @app.task
    def add(a: int, b: int = 0) -> int:
        """Add two numbers."""
        return a + b

    handle = add.delay(1, b=2)
    orbit.run_pending(app.worker())

    assert handle.get(timeout=1) == 3
    assert add(4, b=5) == 9
    assert add.__doc__ == "Add two numbers."
    assert handle.task().handler == f"{__name__}.{add.function.__qualname__}"
    assert handle.task().payload == {"args": [1], "kwargs": {"b": 2}}


@pytest.mark.parametrize("args", [{"n": 21}, "7", 7, iter([7])])
def test_arguments_that_are_not_a_list_are_refused(app: App, orbit: InMemoryOrbit, args: Any) -> None:
    double = app.task(name="double")(lambda n: n * 2)

    with pytest.raises(TypeError, match="double: args must be a list or a tuple"):
        double.apply_async(args)

    assert not list(orbit.list_tasks())


def test_coroutines_are_tasks_too(app: App, orbit: InMemoryOrbit) -> None:
    @app.task(name="wait")
    async def wait(n: int) -> int:
        await asyncio.sleep(0)
        return n

    handle = wait.delay(5)
    orbit.run_pending(app.worker())

    assert handle.get(timeout=1) == 5


def test_a_first_parameter_named_ctx_is_given_the_context(app: App, orbit: InMemoryOrbit) -> None:
    @app.task(name="t", priority=3)
    def task(ctx: Context, n: int) -> Any:
        return [n, ctx.priority, ctx.attempt]

    handle = task.delay(7)
    orbit.run_pending(app.worker())

    assert handle.get(timeout=1) == [7, 3, 1]


@pytest.mark.parametrize("retry", [0, 101, True, 2.0, "3"])
def test_a_number_of_attempts_out_of_range_is_refused_when_the_task_is_made(orbit: InMemoryOrbit, retry: Any) -> None:
    with pytest.raises(ConfigError, match="from 1 to 100"):
        make_app(orbit).task(retry=retry)(lambda: None)


def test_a_queue_that_the_credentials_do_not_name_is_asked_for(api: FakeApi) -> None:
    """Who made the queues with `ensure_queues` in one process sends and works in others."""
    api.page(queue_object(name="fresh"))
    app = App(Config(credentials=Credentials(api.url, "token"), default_queue="fresh"))
    app.task(lambda: None)

    assert app.worker().queue_ids == [QUEUE]
    app.close()


def test_a_request_carries_what_the_task_says_of_itself(orbit: InMemoryOrbit) -> None:
    """Plans, batches and the outbox take it; a plan fires with the priority of its task."""

    @make_app(orbit).task(queue="email", priority=5, retry=3, version="v2", name="send")
    def send(to: str) -> None: ...

    payload, retry = {"args": ["a"], "kwargs": {}}, RetryPolicy.safe(3)
    request = send.request(("a",), delay=1)

    assert request == SubmitTask("email", "send", payload, "v2", priority=5, delay_ms=1000, retry=retry)


def test_how_long_a_submit_is_repeated_is_said_by_the_configuration(orbit: InMemoryOrbit) -> None:
    task = make_app(orbit, submit_seconds=0).task(lambda: None)

    orbit.lose_next_answer()
    with pytest.raises(ConnectionLost):
        task.apply_async(key="k")
    assert task.apply_async(key="k").deduplicated


def test_an_empty_key_is_not_taken_for_none(orbit: InMemoryOrbit) -> None:
    """It comes from a field that was not filled; with a key made up for it, each call would be a new task."""
    task = make_app(orbit).task(lambda: None)

    with pytest.raises(InvalidRequest, match="key"):
        task.apply_async(key="")
    assert list(orbit.list_tasks()) == []


# -- Priority: four layers


@pytest.mark.parametrize(
    ("call", "task", "queue", "config", "expected"),
    [
        (9, 5, 3, 1, 9),
        (None, 5, 3, 1, 5),
        (None, None, 3, 1, 3),
        (None, None, None, 1, 1),
        (None, None, None, None, -2),
        (0, 5, 3, 1, 0),
        (None, 0, 3, 1, 0),
        (None, None, 0, 1, 0),
    ],
)
def test_the_first_priority_given_counts(
    orbit: InMemoryOrbit, call: int | None, task: int | None, queue: int | None, config: int | None, expected: int
) -> None:
    app = make_app(orbit, default_priority=config, queues={"email": QueueConfig(default_priority=queue)})

    @app.task(queue="email", priority=task, name="t")
    def send() -> None: ...

    assert send.delay(priority=call).task().priority == expected


def test_a_queues_priority_has_two_names(orbit: InMemoryOrbit) -> None:
    assert QueueConfig(priority=3) == QueueConfig(default_priority=3)
    assert QueueConfig(default_priority=0).priority == 0
    with pytest.raises(ConfigError, match="set only one"):
        QueueConfig(priority=3, default_priority=0)


def test_slots_for_normal_work_can_be_set_in_the_configuration(orbit: InMemoryOrbit) -> None:
    app = make_app(orbit, normal_reserved_slots=2)
    app.task(lambda: None)

    assert app.worker().normal_reserved_slots == 2
    assert app.worker(normal_reserved_slots=0).normal_reserved_slots == 0


def test_constants_are_plain_integers() -> None:
    assert (Priority.LOW, Priority.NORMAL, Priority.HIGH, Priority.CRITICAL) == (-5, 0, 5, 9)
    assert type(Priority.HIGH) is int


@pytest.mark.parametrize("priority", [-10, 10, 1.0, "5", True, 10**30])
@pytest.mark.parametrize("where", ["config", "queue", "task", "call"])
def test_a_priority_out_of_range_is_a_config_error_and_never_clamped(
    orbit: InMemoryOrbit, priority: Any, where: str
) -> None:
    with pytest.raises(ConfigError, match="from -9 to 9"):
        if where == "config":
            make_app(orbit, default_priority=priority)
        elif where == "queue":
            make_app(orbit, queues={"email": QueueConfig(default_priority=priority)})
        elif where == "task":
            make_app(orbit).task(priority=priority)(lambda: None)
        else:
            make_app(orbit).task(name="t")(lambda: None).delay(priority=priority)
    assert list(orbit.list_tasks()) == []


@pytest.mark.parametrize(
    "config",
    [
        {"queues": {"email": QueueConfig(weight=0)}},
        {"queues": {"email": QueueConfig(weight=101)}},
        {"queues": {"email": QueueConfig(weight=1.5)}},  # type: ignore[arg-type]
        {"queues": {" email": QueueConfig()}},
        {"queues": {"email": {"weight": 1}}},
        {"default_queue": ""},
        {"concurrency": 0},
        {"drain_timeout": -1.0},
        {"normal_reserved_slots": -1},
        {"submit_seconds": -1},
    ],
)
def test_a_wrong_setting_is_refused_when_the_app_is_built(orbit: InMemoryOrbit, config: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        make_app(orbit, **config)


def test_an_aged_namespace_knows_no_weights_and_no_negative_priorities() -> None:
    credentials = Credentials("http://h", "t", policy=Policy.AGED)
    with pytest.raises(ConfigError, match="STRICT"):
        App(Config(credentials=credentials, queues={"email": QueueConfig(weight=3)}))
    with pytest.raises(ConfigError, match="from 0 to 9"):
        App(Config(credentials=credentials, default_priority=-1))


def test_a_child_inherits_its_parents_priority_unless_it_has_its_own(app: App, orbit: InMemoryOrbit) -> None:
    seen: list[tuple[int, str]] = []

    @app.task(name="child", queue="email", priority=Priority.LOW, retry=3)
    def child(ctx: Context, n: int) -> None:
        seen.append((ctx.priority, ctx.task.queue_id))

    plain = app.task(name="plain", queue="email")(child.function)

    @app.task(name="parent")
    def parent(ctx: Context) -> None:
        ctx.publish(child, args=(1,))
        ctx.publish(plain, args=(1,))
        ctx.publish(child, args=(2,), priority=Priority.CRITICAL)

    parent.delay(priority=7)
    orbit.run_pending(app.worker())

    email = orbit.credentials.queue_id("email")
    assert sorted(seen) == [(Priority.LOW, email), (7, email), (9, email)]


def test_a_child_that_an_earlier_release_published_without_its_priority_is_recognized(app, orbit) -> None:
    child = app.task(name="child", priority=Priority.LOW)(lambda: None)

    @app.task(name="parent")
    def parent(ctx: Context) -> bool:
        earlier = ctx.publish("child", child.payload(), version=child.version, key="one")
        return ctx.publish(child, key="one").task_id == earlier.task_id

    handle = parent.delay()
    orbit.run_pending(app.worker())

    assert handle.get(1) is True


# -- Sending


def test_a_key_is_the_identity_of_a_piece_of_business(app: App) -> None:
    task = app.task(name="t")(lambda n: n)

    first = task.apply_async((1,), key="order-1")
    second = task.apply_async((1,), key="order-1")

    assert (second.task_id, second.deduplicated) == (first.task_id, True)
    assert task.delay(1).task_id != task.delay(1).task_id


def test_a_lost_answer_does_not_send_twice(app: App, orbit: InMemoryOrbit) -> None:
    task = app.task(name="t")(lambda n: n)
    orbit.lose_next_answer()

    assert task.delay(1).deduplicated
    assert len(list(orbit.list_tasks())) == 1


def test_delay_and_deadline_are_seconds(app: App) -> None:
    task = app.task(name="t")(lambda: None)

    sent = task.apply_async(delay=1.5, expires_in=timedelta(minutes=1)).task()

    assert sent.state is TaskState.SCHEDULED
    assert (sent.deadline_at - sent.available_at) == timedelta(seconds=58.5)


@pytest.mark.parametrize(("args", "kwargs"), [((), {}), ((1, 2, 3), {}), ((1,), {"c": 2})])
def test_arguments_that_the_function_does_not_take_are_refused_at_once(app: App, args: Any, kwargs: Any) -> None:
    task = app.task(name="t")(lambda a, b=0: a)

    with pytest.raises(TypeError):
        task.delay(*args, **kwargs)


def test_a_parameter_called_priority_is_refused(orbit: InMemoryOrbit) -> None:
    with pytest.raises(ConfigError, match="priority"):
        make_app(orbit).task(name="t")(lambda priority: None)


def test_a_task_has_one_function_per_version(app: App) -> None:
    app.task(name="t")(lambda: None)
    app.task(name="t", version="v2")(lambda: None)

    with pytest.raises(ConfigError, match="already"):
        app.task(name="t")(lambda: None)


@pytest.mark.parametrize(
    "payload", [None, [], {"args": []}, {"args": {}, "kwargs": {}}, {"args": [1, 2], "kwargs": {}}]
)
def test_a_payload_from_elsewhere_that_does_not_fit_fails(app: App, orbit: InMemoryOrbit, payload: Any) -> None:
    app.task(name="t", retry=5)(lambda n: n)
    accepted = orbit.submit_task("k", SubmitTask(queue="default", handler="t", payload=payload))
    orbit.run_pending(app.worker())

    task = orbit.get_task(accepted.task_id)
    assert (task.state, task.error.code) == (TaskState.FAILED, "INVALID_PAYLOAD")


def test_retry_may_be_a_number_of_attempts(app: App, orbit: InMemoryOrbit) -> None:
    @app.task(name="t", retry=2)
    def flaky(ctx: Context) -> int:
        if ctx.attempt == 1:
            raise Retry(after=0)
        return ctx.attempt

    policy = app.task(name="p", retry=RetryPolicy.safe(7))(lambda: None)
    handle = flaky.delay()
    orbit.run_pending(app.worker())

    assert handle.get(timeout=1) == 2
    assert policy.delay().task().max_attempts == 7


# -- Handles


def test_a_handle_gives_the_result_or_says_why_there_is_none(app: App, orbit: InMemoryOrbit) -> None:
    @app.task(name="t")
    def fail() -> None:
        raise ValueError("no")

    failed, waiting, cancelled, unknown = (fail.delay() for _ in range(4))
    expired = fail.apply_async(delay=10, expires_in=20)
    cancelled.cancel("not needed")
    orbit.become_unknown(unknown.task_id)
    with pytest.raises(WaitTimeout):
        waiting.get(timeout=0.01)
    orbit.run_pending(app.worker(), limit=1)
    app.client.pause_queue("default")
    orbit.advance(30)

    with pytest.raises(TaskFailed) as error:
        failed.get(timeout=1)
    assert (error.value.code, error.value.message, error.value.task.attempts) == ("ValueError", "no", 1)
    with pytest.raises(TaskCanceled):
        cancelled.get(timeout=1)
    with pytest.raises(TaskOutcomeUnknown):
        unknown.get(timeout=1)
    with pytest.raises(TaskExpired):
        expired.get(timeout=1)
    assert waiting.state is TaskState.READY
    with pytest.raises(FailedPrecondition):
        failed.cancel()


# -- Queues and workers


def test_queues_are_made_and_brought_to_the_configuration() -> None:
    orbit = InMemoryOrbit(queues=["email"], policy="STRICT")
    app = make_app(orbit, queues={"email": QueueConfig(weight=3, default_priority=2), "bulk": QueueConfig()})
    app.task(name="t", queue="other")(lambda: None)

    app.ensure_queues()
    again = app.ensure_queues()

    settings = [(queue.name, queue.weight, queue.default_priority) for queue in again]
    assert settings == [("bulk", 1, None), ("email", 3, 2), ("other", 1, None)]
    assert all(queue.revision in ("1", "2") for queue in again)


def test_the_worker_serves_all_queues_of_the_app(orbit: InMemoryOrbit) -> None:
    app = make_app(orbit, concurrency=3)
    app.task(name="t", queue="email")(lambda: None)
    app.task(name="u", version="v2")(lambda: None)

    worker = app.worker(prefetch=8, normal_reserved_slots=2)

    assert worker.queue_ids == [orbit.credentials.queue_id("default"), orbit.credentials.queue_id("email")]
    assert (worker.concurrency, worker.prefetch, worker.normal_reserved_slots) == (3, 8, 2)
    assert [handler.label for handler in worker.handlers] == ["t@v1", "u@v2"]


def test_an_app_without_tasks_has_no_worker(orbit: InMemoryOrbit) -> None:
    with pytest.raises(ConfigError, match="no tasks"):
        make_app(orbit).worker()


def test_the_configuration_comes_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ORBIT_URL", "http://h")
    monkeypatch.setenv("ORBIT_TOKEN", "secret")
    monkeypatch.delenv("ORBIT_CREDENTIALS_FILE", raising=False)

    config = Config.from_env(default_priority=3)

    assert (config.credentials.url, config.default_priority) == ("http://h", 3)
    assert "secret" not in repr(config)


def test_one_attempt_of_a_task_can_be_run_as_a_handler(app: App) -> None:
    cleaned = []

    @app.task
    def export(ctx: Context, pages: int) -> None:
        try:
            ctx.raise_if_cancelled()
        finally:
            cleaned.append(pages)

    done = run_handler(export.handler(), export.payload(args=(3,)), cancel_reason="ATTEMPT_TIMEOUT")

    assert (done.outcome, cleaned) == ("CANCELED", [3])


def test_a_retry_delay_that_is_text_is_refused_by_name() -> None:
    with pytest.raises(TypeError, match="after must be a number of seconds or a timedelta, not str"):
        Retry(after="1")
