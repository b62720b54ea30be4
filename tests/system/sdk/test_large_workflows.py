"""Large flows and gathers work, or fail as early as possible with the limit in the error. Both Orbits agree."""

import secrets
from decimal import Decimal
from uuid import UUID

import pytest

from orbit_sdk import App, Config, InvalidRequest, PayloadTooLarge, chain, chord, group
from orbit_sdk.app import TaskFailed
from orbit_sdk.testing import InMemoryOrbit


@pytest.fixture
def app(either_orbit):
    queue = either_orbit.create_queue(f"large-{secrets.token_hex(6)}")
    return App(Config(credentials=either_orbit.credentials, default_queue=queue.name), client=either_orbit)


@pytest.fixture
def text(app):
    return app.task(name="text", retry=3)(lambda size, letter="x": letter * size)


def result_of(app, handle):
    if isinstance(app.client, InMemoryOrbit):
        app.client.run_pending(app)
        return handle.get(0)
    with app.worker():
        return handle.get(240)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_group_of_two_thousand_calls_runs(app, text):
    flow = chain(group(text.s(1, letter=str(number)) for number in range(2000)))

    assert result_of(app, flow.delay()) == [str(number) for number in range(2000)]


def test_the_parts_of_a_large_flow_keep_their_own_arguments_and_options(app):
    @app.task(name="n" * 128, fairness_key=lambda key, *_, **__: key)
    def describe(key, padding="", amount=None, order: UUID | None = None):
        return repr(amount or order)

    parts = [describe.s("a", "x" * 259_500, amount=1), describe.s("b", amount=Decimal(1))]
    handle = group(*parts, *[describe.si("c", order=UUID(int=1))] * 10).delay()

    assert result_of(app, handle) == ["1", "Decimal('1')", *[repr(UUID(int=1))] * 10]
    assert {task.fairness_key for task in app.client.list_tasks(parent_task_id=handle.id)} == {"a", "b", "c"}


@pytest.mark.smoke
def test_the_results_of_a_group_can_exceed_the_size_of_one_result(app, text):
    large = group(text.s(100_000, letter) for letter in "abc")
    handle = group(large, chain(large, group(text.si(1))), chord(large, chain(text.si(2)))).delay()

    assert result_of(app, handle) == [[letter * 100_000 for letter in "abc"], ["x"], "xx"]
    assert app.get_result(handle.id).get(0) == handle.get(0)


@pytest.mark.parametrize("join", [chord, chain])
def test_results_that_do_not_fit_into_the_next_part_name_the_limit_and_are_not_retried(app, text, join):
    count = app.task(name="count")(lambda texts: len(texts))
    handle = join(group([text.s(10_000)] * 30), count.s()).delay()

    with pytest.raises(TaskFailed, match="PAYLOAD_TOO_LARGE: .* of count exceed 262144 bytes: .*gather"):
        result_of(app, handle)
    assert [attempt.state for attempt in app.client.task_attempts(handle.id)].count("FAILED") == 1


def test_calls_that_cannot_finish_are_refused_before_any_runs(app, text):
    one = text.si(1)
    for submit, message in [
        (group([text.s(1, "x" * 100_000)] * 3).delay, "all parts of a flow must be at most 262144 bytes"),
        (group([one] * 10_001).delay, "a group can have at most 10000 parts"),
        (chord([one], chain(*[one] * 1001)).delay, "a chain can have at most 1000 parts"),
        (lambda: chain(*[one] * 501).apply_async(expires_in=60), "with expires_in can have at most 500 parts"),
    ]:
        with pytest.raises(InvalidRequest, match=message) as refused:
            submit()
        assert isinstance(refused.value, PayloadTooLarge) and refused.value.status == 413
    with pytest.raises(InvalidRequest, match=r"calls\[40\].* 262144 bytes"):
        text.enqueue_many([*[((1,), {})] * 40, ((1, "x" * 2**18), {})])

    assert not list(app.client.list_tasks(queue=text.queue))


def test_the_results_of_children_leave_room_for_steps(app, text):
    @app.task(steps=True)
    def report(ctx):
        pages = ctx.gather([ctx.child(text, (250_000,))] * 2)
        cover = ctx.using(once=True).step("cover", lambda: "x" * 100_000)
        return [len(one) for one in (*pages, cover, *ctx.gather([ctx.child(text, (1,))]))]

    assert result_of(app, report.delay()) == [250_000, 250_000, 100_000, 1]


@pytest.mark.parametrize(
    ("steps_max", "last_size", "message"),
    [(10, 2**18, r"children\[40\].payload: .* 262144 bytes"), (1, 1, "STEP_LIMIT: .*41 children.* 1 steps")],
)
def test_a_gather_that_exceeds_a_limit_submits_no_child(app, text, monkeypatch, steps_max, last_size, message):
    monkeypatch.setattr("orbit_sdk.worker.workflows.journal.STEPS_MAX", steps_max)

    @app.task(steps=True, retry=1)
    def report(ctx):
        ctx.step("data", str)
        ctx.gather([*[ctx.child(text, (1,))] * 40, ctx.child(text, (1, "x" * last_size))])

    handle = report.delay()

    with pytest.raises(TaskFailed, match=message):
        result_of(app, handle)
    assert not list(app.client.list_tasks(parent_task_id=handle.id))
