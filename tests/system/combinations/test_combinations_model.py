"""The quick, seeded run of the property test, and the checks that keep its generator complete."""

import inspect

import pytest

from orbit_sdk.contrib.django.defining.task import UsingOptions
from orbit_sdk.contrib.django.tasks.decorator import DecoratorOptions, task
from tests.support.fixtures import empty_tables
from tests.system.combinations import options, plans
from tests.system.combinations.plans import plan_of
from tests.system.combinations.runner import run

needs_a_server = pytest.mark.server_only("the project and the server need a connection each")
SEEDS = [*range(20), 22, 32, 34]  # CI runs the last three on each engine.


@pytest.fixture
def outbox(database):
    yield
    empty_tables("orbit_outbox")


@needs_a_server
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_combined_features_keep_the_rules(outbox, seed):
    done = run(plan_of(seed))

    assert done.finding is None, str(done)


@needs_a_server
@pytest.mark.smoke
@pytest.mark.timeout(900)  # It makes two runs.
def test_a_seed_repeats_its_run(outbox):
    first, second = run(plan_of(0)), run(plan_of(0))

    assert first.finding is None, str(first)
    assert first.trace == second.trace


def test_the_generator_has_every_task_option():
    keywords = inspect.signature(task).parameters.keys() - {"function", "options"}
    existing = keywords | DecoratorOptions.__optional_keys__ | UsingOptions.__optional_keys__
    known = {*options.OF_CALLS, *options.OF_DEFINITIONS, *options.OF_EVERY_TASK, *options.LEFT_OUT}

    assert known == existing


def test_the_quick_run_plans_every_feature_and_action():
    quick = [plan_of(seed) for seed in SEEDS]

    assert {name for plan in quick for name in plan.rates} == set(options.FEATURES)
    assert {step.action for plan in quick for step in plan.steps} == {*plans.BASIC, *plans.OPTIONAL}
