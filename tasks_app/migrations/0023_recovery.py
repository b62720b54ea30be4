from django.db import migrations

from tasks_app.fields import InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0022_database_fingerprint")]

    operations = [
        migrations.AddField(
            model_name="databaseidentity",
            name="recovering_since",
            field=InstantField(db_comment="start of an unfinished orbit_recover; nodes wait for it", null=True),
        ),
        migrations.AddField(
            model_name="databaseidentity",
            name="recovered_at",
            field=InstantField(db_comment="start of the last orbit_recover that finished", null=True),
        ),
    ]
