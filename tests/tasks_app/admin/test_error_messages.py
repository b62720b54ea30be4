"""What the domain refuses is told in the reader's language; what the API says stays as it is."""

import re
from pathlib import Path

import pytest
from django.utils import translation

from tasks_app import errors
from tasks_app.admin.display import error_messages
from tasks_app.errors import FailedPrecondition, InvalidArgument, OrbitError, QueueFull
from tasks_app.models import Namespace
from tests.tasks_app.admin.world import World, address, send, text
from tests.tasks_app.factories import change_queue, signal

ROOT = Path(__file__).resolve().parents[3]


def in_chinese(error: OrbitError) -> str:
    with translation.override("zh-hans"):
        return error_messages.explain(error)


@pytest.mark.parametrize(
    ("language", "full", "twice", "denied"),
    [
        ("en", "queue unfinished task limit reached", "was already replayed", "Permission denied"),
        ("zh-hans", "队列的未完成任务已达上限", "此任务已经重放过", "没有权限"),
    ],
)
def test_refusals_are_shown_in_the_readers_language(world: World, client_of, language, full, twice, denied):
    client, replayed, failed = client_of("operator", language=language), world.failed(), world.failed()
    send(client, "task.replay", replayed)
    assert twice in text(send(client, "task.replay", replayed))
    change_queue(world.tenant, max_unfinished=1)
    assert full in text(send(client, "task.replay", failed))
    response = client_of("viewer", language=language).post(address("task.replay", failed), {})
    assert response.status_code == 403 and denied in response.content.decode()


def test_the_errors_of_a_url_and_of_json_are_translated(world: World, client_of):
    client = client_of("admin", language="zh-hans")
    for name, target, values in (
        ("namespace.add-webhook", world.namespace(), {"url": "example.com"}),
        ("namespace.add-webhook", world.namespace(), {"url": "https://example.com/#top"}),
        ("task.signal", world.waiting(), {"payload": "{a: 1}"}),
    ):
        ((error,),) = send(client, name, target, **values).context["form"].errors.values()
        assert not re.search("must|Expecting", error)


def test_limits_are_explained_in_the_readers_language(world: World, client_of, monkeypatch):
    client, paused, waiting = client_of("admin", language="zh-hans"), world.plan(paused=True), world.waiting()
    Namespace.objects.update(max_plans=0)
    monkeypatch.setattr("tasks_app.contract.limits.SIGNALS_MAX", 0)

    assert "上限为 0" in text(send(client, "plan.resume", paused))
    with pytest.raises(FailedPrecondition) as too_many:
        signal(world.tenant, waiting.pk, "early", "1")
    assert not re.search("[a-z]", in_chinese(too_many.value))


@pytest.mark.parametrize(
    "message",
    [
        "the plan has 100 versions and the limit is 100; pause it and create a new plan",
        "the namespace has 9 paused plans and the limit is 9; reuse one by adding a version, or have the operator raise"
        " max_plans",
        "the task's signals would exceed the limit of 9 bytes; send this signal again when the task waits for it",
        "the task has 9 signals and accepts no more",
        "the task's signals must not exceed 9 bytes in total",
        "the results of a task's steps must not exceed 9 bytes in total",
    ],
)
def test_other_limits_have_a_translation(message: str):
    assert not re.search("[a-z]", in_chinese(FailedPrecondition(message)))


def test_states_in_a_sentence_are_those_of_the_site():
    error = FailedPrecondition("a task that is RUNNING cannot be replayed")
    assert in_chinese(error) == "任务处于“运行中”状态，不能重放"
    assert error_messages.explain(error) == error.message


def test_a_sentence_that_nobody_translated_follows_its_situation():
    error = InvalidArgument("the moon is full")
    assert in_chinese(error) == "请求无效 (the moon is full)"
    assert error_messages.explain(error) == "the moon is full"


def test_every_situation_is_translated():
    kinds = [one for one in vars(errors).values() if isinstance(one, type) and issubclass(one, OrbitError)]
    assert QueueFull in kinds
    for kind in kinds:
        assert in_chinese(kind()) != kind.default_message, kind


def test_the_domain_still_says_what_is_listed():
    """A sentence that is worded anew must be listed anew, or it is told in English."""
    places = (
        (ROOT / "tasks_app/domain").rglob("*.py"),
        [ROOT / "tasks_app/wire/strict_json.py"],
        (ROOT / "tasks_app/contract").glob("*limits.py"),
    )
    source = " ".join(path.read_text(encoding="utf-8") for found in places for path in found)
    source = re.sub(r'"\n\s+f?"', "", source)  # Joins the parts of a long string.
    for sentence in error_messages.MESSAGES:
        _, _, reason = sentence.rpartition(": ") if re.match(r"(%\(field\)s|\w+): ", sentence) else ("", "", sentence)
        for piece in re.split(r"%\(\w+\)s", reason):
            assert piece in source, sentence
