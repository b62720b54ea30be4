"""Adds the bulk operation CANCEL. The new columns have database defaults, so older nodes can still insert rows."""

from django.db import migrations
from django.db.models import BooleanField, IntegerField

from tasks_app.models.constraints import is_member


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0016_rights_to_create")]

    operations = [
        migrations.AddField(
            model_name="bulkoperation",
            name="children",
            field=BooleanField(db_comment="CANCEL: whether descendants are canceled too", db_default=False),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="children_canceled",
            field=IntegerField(db_comment="CANCEL: descendants that were canceled or asked to stop", db_default=0),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="cancel_requested",
            field=IntegerField(db_comment="CANCEL: how many of done were running and asked to stop", db_default=0),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="left_out",
            field=IntegerField(db_comment="matching tasks beyond the size limit of a selection", db_default=0),
        ),
        migrations.RemoveConstraint(model_name="bulkoperation", name="bulk_verb_known"),
        migrations.AddConstraint(
            model_name="bulkoperation", constraint=is_member("bulk_verb_known", "verb", ["REPLAY", "DISMISS", "CANCEL"])
        ),
    ]
