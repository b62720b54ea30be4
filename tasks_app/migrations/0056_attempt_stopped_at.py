from django.db import migrations

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0055_schedule_options_and_feed_pruning"),
    ]

    operations = [
        migrations.AddField(
            model_name="attempt",
            name="stopped_at",
            field=tasks_app.fields.InstantField(
                db_comment="when its worker reported that a shutdown had ended its code", null=True
            ),
        ),
    ]
