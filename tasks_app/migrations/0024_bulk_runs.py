"""Lets nodes run bulk operations, and adds RESOLVE. Existing operations get no `run_at`, so they stay stopped."""

from django.db import migrations, models

from tasks_app.fields import AsciiField, ExactTextField, InstantField
from tasks_app.models.constraints import is_member


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0023_recovery")]

    operations = [
        migrations.AddField(
            model_name="bulkoperation",
            name="decision",
            field=AsciiField(max_length=9, null=True, db_comment="RESOLVE: SUCCEEDED, FAILED or RETRY"),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="run_at",
            field=InstantField(null=True, db_comment="when a node may take the next step; NULL: stopped or completed"),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="run_by",
            field=ExactTextField(
                max_length=150, null=True, db_comment="user who started or resumed it, whose rights apply"
            ),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="is_denied",
            field=models.BooleanField(
                db_default=False, db_comment="it stopped because that user lost the right to run it"
            ),
        ),
        migrations.AddIndex(model_name="bulkoperation", index=models.Index(fields=["run_at"], name="bulk_to_run")),
        migrations.RemoveConstraint(model_name="bulkoperation", name="bulk_verb_known"),
        migrations.AddConstraint(
            model_name="bulkoperation",
            constraint=is_member("bulk_verb_known", "verb", ["REPLAY", "DISMISS", "CANCEL", "RESOLVE"]),
        ),
    ]
