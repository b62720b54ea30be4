"""A deploy does not fail the workflows that are waiting."""

import asyncio

import pytest

from orbit_sdk import App, ConfigError
from orbit_sdk.contrib.django.backend import OrbitBackend
from tests.support.sdk.workflow_project import (
    async_workflow,
    defined,
    failing_once,
    receipt,
    renamed_receipt,
    sent,
    workflow,
)
from tests.support.sdk.workflow_project import project as project

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.parametrize("project", ["Django-outbox", "App-direct"], indirect=True),
]


def deploy(project, monkeypatch, function=receipt, **options):
    project.app = App(project.app.config)
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    for parent in (workflow, async_workflow):
        project.sender(parent, takes_context=True, steps=True)
    defined["child"] = project.sender(function, **options).task


def gathering(context):
    context.gather([context.child(defined["child"], [name]) for name in "ab"])
    return context.wait_for("approved")


def publishing(context):
    for name in "ab":
        context.publish(defined["child"], [name])
    return context.wait_for("approved")


async def gathering_in_branches(context):
    async def branch(name):
        await context.gather([context.child(defined["child"], [name])])

    await asyncio.gather(*map(branch, "ab"))
    return await context.wait_for("approved")


async def publishing_in_branches(context):
    await asyncio.gather(*(context.apublish(defined["child"], [name]) for name in "ab"))
    return await context.wait_for("approved")


@pytest.mark.parametrize("body", [gathering, publishing, gathering_in_branches, publishing_in_branches])
@pytest.mark.parametrize("change", ["priority", "name", "both, and sensitive"])
def test_a_child_is_its_task_and_its_arguments(project, monkeypatch, body, change):
    sensitive = "sensitive" in change
    defined["child"] = project.sender(priority=1, sensitive=sensitive).task
    project.start(body)
    project.run(seconds=3600)
    renamed = (
        {} if change == "priority" else {"function": renamed_receipt, "aliases": [f"{receipt.__module__}.receipt"]}
    )
    deploy(project, monkeypatch, priority=1 if change == "name" else 5, sensitive=sensitive, **renamed)
    project.result.signal("approved")
    project.run()
    assert (sorted(sent), project.outcome) == (["a", "b"], "SUCCEEDED")


@pytest.mark.parametrize(
    ("names", "sensitive", "expected"),
    [
        ("ac", False, ["children[1] was", '"b"', '"c"']),
        ("abc", False, ["there were 2, and are now 3"]),
        ("ac", True, ["other arguments"]),
    ],
)
def test_the_error_says_what_differs_and_its_advice_runs_no_child_again(project, names, sensitive, expected):
    child, wanted = project.sender(sensitive=sensitive).task, ["ab"]

    def body(context):
        context.gather([context.child(child, [name]) for name in wanted[-1]])
        context.wait_for("approved")

    def as_advised(context):
        context.gather([context.child(child, [name]) for name in "ab"])
        context.gather([context.child(child, ["c"])], name="added")

    project.start(body)
    wanted.append(names)
    project.result.signal("approved")
    project.run()
    message = project.task.error.message
    assert [text for text in expected if text not in message] == []
    assert not sensitive or '"c"' not in message

    defined["body"] = as_advised
    project.orbit.replay_task("again", project.task.task_id)
    project.run()
    assert sorted(sent) == ["a", "b", "c"]


WAITS = {
    "signal": lambda context: context.wait_for("approved"),
    "signal with a timeout": lambda context: context.wait_for("approved", timeout=86_400),
    "any signal": lambda context: context.wait_for_any(["approved", "rejected"]),
    "sleep": lambda context: context.sleep("pause", 300),
    "child": lambda context: context.gather([context.child(defined["child"], ["child"], delay_ms=300_000)]),
    "failed step": lambda context: context.using(retry=3).step("flaky", defined["failure"]),
}


def version(number, before=lambda context: None, wait=WAITS["signal"]):
    def body(context):
        context.step("load", int)
        before(context)
        if number == 2 and context.patched("check"):
            context.step("check", receipt, "check")
        wait(context)
        context.sleep("last pause", 60)
        sent.append(number == 2 and context.patched("check"))

    return body


def finish(project):
    project.result.signal("approved")
    project.run(rounds=8)
    assert project.outcome == "SUCCEEDED"
    return [value for value in sent if value != "child"]


@pytest.mark.parametrize("wait", WAITS)
def test_patched_is_false_in_a_run_that_has_passed_it(project, wait):
    defined.update(child=project.sender().task, failure=failing_once())
    project.start(version(1, wait=WAITS[wait]))
    defined["body"] = version(2, wait=WAITS[wait])
    assert finish(project) == [False]


@pytest.mark.parametrize("wait", WAITS)
def test_patched_is_true_in_a_new_run(project, wait):
    defined.update(child=project.sender().task, failure=failing_once())
    project.start(version(2, wait=WAITS[wait]))
    assert finish(project) == ["check", True]


@pytest.mark.parametrize("before", ["sleep", "child", "failed step"])
def test_patched_is_true_in_an_old_run_that_has_not_come_so_far_even_with_an_early_signal(project, before):
    defined.update(child=project.sender().task, failure=failing_once())
    project.start(version(1, before=WAITS[before]))
    defined["body"] = version(2, before=WAITS[before])
    assert finish(project) == ["check", True]


@pytest.mark.parametrize("name", ["try the card", "seat:released"])
def test_patched_is_false_after_a_step_whose_name_resembles_that_of_a_failure(project, name):
    def before(context):
        context.step(name, int)

    def wait(context):
        context.wait_for("approved")

    project.start(version(1, before, wait))
    defined["body"] = version(2, before, wait)
    assert finish(project) == [False]


def test_patched_is_true_in_a_new_run_that_has_received_a_signal_inside_a_step(project):
    def body(context):
        context.step("first approval", context.wait_for, "first")
        context.wait_for("second")
        sent.append(context.patched("check"))

    project.start(body)
    for signal in ("first", "second"):
        project.result.signal(signal)
        project.run(rounds=2)
    assert (sent, project.outcome) == ([True], "SUCCEEDED")


def test_patched_is_false_if_only_a_call_shows_that_the_run_has_passed_it(project):
    send, crash = project.sender(), failing_once()
    project.start(lambda context: (send("welcome"), crash())[1])
    defined["body"] = lambda context: send("greeting" if context.patched("greeting") else "welcome") and None
    project.run()
    assert (sent, project.outcome) == (["welcome"], "SUCCEEDED")


def test_patched_needs_no_await_and_is_refused_in_a_branch(project):
    async def body(context):
        async def branch():
            return context.patched("other")

        sent.append(context.patched("new"))
        with pytest.raises(ConfigError, match="call it before"):
            await asyncio.create_task(branch())

    project.start(body)
    assert (sent, project.outcome) == ([True], "SUCCEEDED")
