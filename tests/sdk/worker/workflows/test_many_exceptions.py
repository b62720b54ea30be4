"""A step costs the same however many exceptions the workflow has caught."""

import cProfile
import pstats
from contextlib import suppress

import pytest

from orbit_sdk import App, Config
from orbit_sdk.testing import orbit_in_memory


def fail() -> None:
    raise ValueError


def function_calls(failures: int, name_format: str) -> int:
    """Count the calls that a workflow needs to catch its exceptions, and to catch their copies after a sleep."""
    app, profile = App(Config()), cProfile.Profile()

    @app.task(name="import", steps=True, takes_context=True)
    def import_rows(ctx) -> None:
        with profile:
            for number in range(failures):
                with suppress(ValueError):
                    ctx.step(name_format.format(number), fail)
        ctx.sleep("pause", 60)

    with orbit_in_memory() as orbit:
        handle = import_rows.delay()
        orbit.run_pending(app)
        orbit.advance(100)
        orbit.run_pending(app)
        assert handle.task().state == "SUCCEEDED"
    return pstats.Stats(profile).total_calls


@pytest.mark.parametrize("name_format", ["row {}", "poll"])
def test_the_cost_of_a_step_does_not_grow(name_format: str) -> None:
    assert function_calls(400, name_format) < 4.5 * function_calls(100, name_format)
