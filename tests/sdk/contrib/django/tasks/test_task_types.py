"""The types of tasks agree with the code that runs. tools/typed_programs.py runs the type checkers."""

import inspect
from collections.abc import Callable
from dataclasses import fields
from typing import Optional, get_args, get_origin

import pytest

from orbit_sdk import App
from orbit_sdk.app import AppTask
from orbit_sdk.app.app import DecoratorOptions as AppOptions
from orbit_sdk.app.tasks import SubmitOptions
from orbit_sdk.contrib.django import Task, TaskContext, TaskResult, compat, task
from orbit_sdk.contrib.django.defining.context import OrbitTaskContext
from orbit_sdk.contrib.django.defining.task import UsingOptions
from orbit_sdk.contrib.django.tasks import OrbitTask, OrbitTaskResult, task_types
from orbit_sdk.contrib.django.tasks.decorator import DecoratorOptions
from orbit_sdk.tasks.options import CALL_NAMES, NAMES


def keywords(function: Callable[..., object]) -> set[str]:
    return {one.name for one in inspect.signature(function).parameters.values() if one.kind is one.KEYWORD_ONLY}


@pytest.mark.parametrize(
    ("typed", "function", "shared"),
    [
        (DecoratorOptions, task, NAMES),
        (AppOptions, App.task, NAMES),
        (UsingOptions, compat.Task.using, CALL_NAMES),
        (SubmitOptions, AppTask.apply_async, CALL_NAMES),
    ],
)
def test_the_typed_options_are_the_real_ones(typed, function, shared):
    assert set(typed.__annotations__) == {*keywords(function), *shared} - {"takes_context"}


def test_each_typed_option_is_a_field_of_a_django_task():
    assert {one.name for one in fields(Task)} == {
        *DecoratorOptions.__annotations__,
        "_added_tags",
        "_cleared",
        "func",
        "run_after",
        "takes_context",
    }


@pytest.mark.parametrize("name", ["Task", "TaskResult", "TaskContext"])
def test_each_member_of_djangos_class_has_a_type_without_stubs(name):
    own_classes = [one for one in getattr(task_types, name).__mro__ if one.__module__.startswith("orbit_sdk")]
    declared = {member for one in own_classes for member in (*vars(one), *inspect.get_annotations(one))}

    assert {member for member in dir(getattr(compat, name)) if not member.startswith("_")} <= declared


def test_annotations_work_at_run_time():
    assert get_origin(Task[[int], str]) is get_origin(Task[..., None]) is OrbitTask
    assert get_origin(TaskResult[str]) is OrbitTaskResult
    assert get_origin(AppTask[[int], str]) is AppTask
    assert TaskContext is OrbitTaskContext
    assert get_args(Optional[Task[[int], str]]) == get_args(Task[[int], str] | None)  # noqa: UP045
