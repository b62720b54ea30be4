"""Adds the CHECK constraints of failures, tags and sequences, while servers of 1.9.0 keep writing them."""

from django.db import migrations
from django.db.models import F, Q

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.models.constraints import at_least, check, not_empty, only_when


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0047_plain_comments")]

    operations = [
        AddCheckOnline("failurewatch", not_empty("failure_watch_handler_not_empty", "handler")),
        AddCheckOnline("failure", at_least("failure_watch_id_positive", "watch_id", 1)),
        AddCheckOnline("tasktag", not_empty("task_tag_not_empty", "tag")),
        AddCheckOnline("tasksequence", not_empty("sequence_key_not_empty", "sequence_key")),
        AddCheckOnline("tasksequence", at_least("sequence_head_position_positive", "head_position", 1)),
        AddCheckOnline(
            "tasksequence",
            check(
                "sequence_head_not_after_last",
                Q(head_position__lte=F("last_position")) | Q(head_id="", head_position=F("last_position") + 1),
            ),
        ),
        AddCheckOnline(
            "tasksequence", only_when("sequence_halted_only_with_head", "halted_at", condition=~Q(head_id=""))
        ),
        AddCheckOnline("sequenceplace", at_least("place_position_positive", "position", 1)),
    ]
