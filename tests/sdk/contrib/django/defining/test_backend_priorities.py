"""Django's priorities become the levels of a namespace, in the same order."""

from itertools import product
from typing import Any

import pytest
from django.test import override_settings

from orbit_sdk import Policy
from orbit_sdk.contrib.django.backend import orbit_priority
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import fresh_tasks, settings_of

PRIORITIES = range(-100, 101)


def test_priorities_are_mapped_as_documented() -> None:
    priorities = [-100, -10, -1, 0, 1, 2, 4, 5, 9, 10, 19, 20, 29, 30, 49, 50, 74, 75, 94, 95, 100]
    above_one = [2, 2, 3, 3, 4, 4, 5, 5, 6, 6, 7, 7, 8, 8, 9, 9]

    assert [orbit_priority(priority, Policy.STRICT) for priority in priorities] == [-9, -4, -1, 0, 1, *above_one]
    assert [orbit_priority(priority, Policy.AGED) for priority in priorities] == [0, 0, 0, 1, 2, *above_one]
    assert [orbit_priority(priority, None) for priority in priorities] == [0, 0, 0, 0, 2, *above_one]


@pytest.mark.parametrize("policy", list(Policy))
def test_no_order_is_reversed_between_processes_that_know_the_policy_and_those_that_do_not(policy: Policy) -> None:
    for first, second in product((policy, None), repeat=2):
        for priority in range(100):
            assert orbit_priority(priority, first) <= orbit_priority(priority + 1, second)
    levels = [orbit_priority(priority, policy) for priority in PRIORITIES]
    assert levels == sorted(levels)
    assert set(levels) == set(range(-9 if policy is Policy.STRICT else 0, 10))


@pytest.mark.django_db
@pytest.mark.parametrize("policy", list(Policy))
def test_small_priorities_run_in_their_order(policy: Policy) -> None:
    with orbit_in_memory(policy=policy) as orbit, override_settings(TASKS=settings_of()):
        add = fresh_tasks().add
        waiting: list[Any] = [add.using(priority=priority).enqueue(priority) for priority in (-1, 0, 1, 5, 10)]
        while waiting:
            orbit.run_pending(limit=1)
            assert add.get_result(waiting.pop().id).status == "SUCCESSFUL"


@pytest.mark.django_db
def test_the_in_memory_server_takes_its_policy_from_the_settings() -> None:
    with override_settings(TASKS=settings_of(POLICY="STRICT")), orbit_in_memory() as orbit:
        add = fresh_tasks().add
        result = add.using(priority=-50).enqueue(1)
        orbit.run_pending()

        assert add.get_result(result.id).status == "SUCCESSFUL"


def test_the_policy_argument_overrides_the_settings() -> None:
    with override_settings(TASKS=settings_of(POLICY="STRICT")), orbit_in_memory(policy="AGED") as orbit:
        assert orbit.credentials.policy is Policy.AGED


@pytest.mark.django_db
def test_a_process_without_credentials_writes_levels_that_every_namespace_takes(no_orbit: None) -> None:
    with override_settings(TASKS=settings_of()):
        add = fresh_tasks().add
        for priority in (-50, 0, 1):
            add.using(priority=priority).enqueue(1)

    assert [outbox.decode_request(entry.request).priority for entry in OutboxEntry.objects.order_by("id")] == [0, 0, 2]
