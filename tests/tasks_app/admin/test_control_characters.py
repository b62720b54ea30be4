"""Control characters and direction overrides in users' text are visible on admin pages."""

import json

from tasks_app.contract.rulings import Report
from tasks_app.models import Attempt, AuditEntry
from tests.tasks_app.admin.world import TASKS, World, detail, send, task, text, url
from tests.tasks_app.factories import finish, renew

DISGUISED = "invoice\u202efdp.exe\x1b[2K\u200b"
ESCAPED = r"invoice\u202efdp.exe\u001b[2K\u200b"


def test_pages_show_escapes_instead_of_the_characters(world: World, administrator):
    offer = world.started(payload=json.dumps({"file": DISGUISED}, ensure_ascii=False))
    renew(offer, percent=40, message=DISGUISED)
    finish(offer, Report.FAILED, error_message=DISGUISED)
    send(administrator, "queue.pause", world.queue(), reason=DISGUISED)
    rows = (task(offer.task.task_id), Attempt.objects.get(), world.queue())
    for path in (*map(detail, rows), f"{TASKS}?attention=DEAD", url("auditentry_changelist")):
        response = administrator.get(path)
        assert ESCAPED in text(response), path
        assert not set("\u202e\x1b\u200b") & set(text(response)), path
        assert int(response["Content-Length"]) == len(response.content)


def test_the_stored_text_and_its_export_keep_their_meaning(world: World, administrator):
    send(administrator, "queue.pause", world.queue(), reason=DISGUISED)
    assert AuditEntry.objects.get(action="queue.pause").reason == DISGUISED
    line = administrator.get(url("auditentry_export", "jsonl"), {"q": "queue.pause"}).getvalue().decode()
    assert ESCAPED in line
    assert json.loads(line)["reason"] == DISGUISED


def test_a_form_that_is_shown_again_keeps_what_was_typed(world: World, operator):
    assert DISGUISED in text(send(operator, "queue.pause", world.queue(), reason=DISGUISED, seen="outdated"))


def test_right_to_left_text_and_emoji_are_unchanged(world: World, operator):
    reason = "שלום می\u200cخواهم 👩\u200d💻"
    send(operator, "queue.pause", world.queue(), reason=reason)
    assert reason in text(operator.get(detail(world.queue())))
