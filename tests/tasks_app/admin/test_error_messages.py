"""What the domain refuses is told in the reader's language; what the API says stays as it is."""

import re
from pathlib import Path

import pytest
from django.utils import translation

from tasks_app import errors
from tasks_app.admin.display import error_messages
from tasks_app.errors import FailedPrecondition, InvalidArgument, OrbitError, QueueFull
from tests.tasks_app.admin.world import World, address, send, text
from tests.tasks_app.factories import change_queue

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
        [ROOT / "tasks_app/wire/strict_json.py", ROOT / "tasks_app/contract/limits.py"],
    )
    source = " ".join(path.read_text(encoding="utf-8") for found in places for path in found)
    for sentence in error_messages.MESSAGES:
        _, _, reason = sentence.rpartition(": ") if re.match(r"(%\(field\)s|\w+): ", sentence) else ("", "", sentence)
        for piece in re.split(r"%\(\w+\)s", reason):
            assert piece in source, sentence
