"""Records how long an attempt without a lease counts as still running."""

from django.db import migrations

from tasks_app.fields import InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0041_run_now")]

    operations = [
        migrations.AddField(
            model_name="attempt",
            name="runs_until",
            field=InstantField(db_comment="a lease after its last late renewal; started_at: it has ended", null=True),
        ),
    ]
