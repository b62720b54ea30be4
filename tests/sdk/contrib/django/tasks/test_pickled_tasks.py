"""Tasks and results can be pickled, for example by Django's cache."""

import copy
import pickle

import django
import pytest

from orbit_sdk.contrib.django import task
from orbit_sdk.testing import orbit_in_memory

pytestmark = pytest.mark.django_db


@task(retry=3, fairness_key=lambda customer: f"customer-{customer}")
def invoice(customer):
    return customer


def unpickled(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301 (our own bytes)


def test_a_task_keeps_its_lambdas_and_what_using_changed():
    changed = invoice.using(priority=5, timeout=60)

    assert unpickled(invoice) == invoice
    assert unpickled(changed) == changed != invoice


@pytest.mark.smoke
def test_a_result_can_be_refreshed_after_unpickling(settings):
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}
    with orbit_in_memory() as orbit:
        result = unpickled(invoice.enqueue(7))
        orbit.run_pending()
        result.refresh()

    assert unpickled(result).return_value == 7


def test_a_task_can_be_copied_after_its_queue_has_left_the_settings(settings):
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": ["default", "old"]}}
    moved = invoice.using(queue_name="old")
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend"}}

    assert copy.deepcopy(moved) == unpickled(moved) == moved
    assert invoice.queue_name == "default"


@pytest.mark.skipif(django.VERSION >= (6, 1), reason="Django itself copies a task by its name")
def test_a_task_that_its_module_does_not_name_can_still_be_copied():
    other = task(unpickled, retry=2)

    assert copy.deepcopy(other) == other
