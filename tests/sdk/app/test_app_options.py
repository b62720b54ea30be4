"""Tags, sequences and the retries of steps, on App tasks."""

import pytest

from orbit_sdk import App, ConfigError, Fail, chain, group
from orbit_sdk.testing import orbit_in_memory


@pytest.fixture
def orbit():
    with orbit_in_memory() as orbit:
        yield orbit


@pytest.fixture
def app(orbit):
    return App()


def echo(value):
    return value


def test_a_call_adds_its_tags_to_those_of_its_task(app):
    tagged = app.task(tags=["mail", lambda value: f"order:{value}"])(echo)

    handles = [tagged.apply_async([1], tags="urgent"), *tagged.enqueue_many([([2], {}), ([3], {})])]

    assert [handle.task().tags for handle in handles] == [
        ("mail", "order:1", "urgent"),
        ("mail", "order:2"),
        ("mail", "order:3"),
    ]
    with pytest.raises(ConfigError, match="tags must have at most 10"):
        tagged.apply_async([1], tags=list("abcdefghij"))


@pytest.mark.parametrize(("on_failure", "state_of_next"), [(None, "SCHEDULED"), ("continue", "SUCCEEDED")])
def test_a_failure_halts_its_sequence_unless_it_continues(app, orbit, on_failure, state_of_next):
    @app.task(sequence_key=lambda account, amount: account, sequence_on_failure=on_failure)
    def book(account, amount):
        if amount < 0:
            raise Fail("OVERDRAWN")

    handles = [book.delay("a", -1), book.delay("a", 1), book.apply_async(["a", 1], sequence_key="other")]
    orbit.run_pending(app)

    assert [handle.state for handle in handles] == ["FAILED", state_of_next, "SUCCEEDED"]


def test_a_step_has_the_tries_of_step_retry(app, orbit):
    tries = []

    def flaky():
        tries.append(1)
        if len(tries) < 3:
            raise ConnectionError
        return len(tries)

    handle = app.task(name="flow", steps=True, retry=1, step_retry=3)(lambda ctx: ctx.step("call", flaky)).delay()
    for _ in range(3):
        orbit.run_pending(app)
        orbit.advance(60)

    assert handle.get(0) == 3
    with pytest.raises(ConfigError, match="step_retry needs steps=True"):
        app.task(step_retry=3)(echo)


def test_the_parts_of_a_flow_keep_their_tags_and_sequences(app, orbit):
    part = app.task(tags=lambda value: f"value:{value}", sequence_key="all", sequence_on_failure="continue")(echo)

    handle = group(part.s(1), part.s(2)).apply_async(tags="import")
    orbit.run_pending(app)

    assert handle.get(0) == [1, 2]
    assert {(one.tags, one.sequence_key, one.sequence_on_failure) for one in orbit.list_tasks(tag="import")} == {
        (("import",), None, None),
        (("import", "value:1"), "all", "continue"),
        (("import", "value:2"), "all", "continue"),
    }


@pytest.mark.parametrize("option", ["tags", "sequence_key"])
def test_a_function_cannot_read_the_previous_result_of_a_chain(app, option):
    part = app.task(**{option: str})(echo)

    with pytest.raises(ConfigError, match=f"a {option} function needs all arguments"):
        chain(part.s(1), part.s()).delay()
