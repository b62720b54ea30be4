from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0057_debounce_order"),
    ]

    operations = [
        migrations.RemoveConstraint(
            model_name="feedpruning",
            name="feed_pruning_unique",
        ),
        migrations.AddField(
            model_name="feedpruning",
            name="queue_id",
            field=tasks_app.fields.IdField(
                db_comment="the queue of the events; empty for operations, which have none", db_default=""
            ),
        ),
        migrations.AddConstraint(
            model_name="feedpruning",
            constraint=models.UniqueConstraint(fields=("namespace", "kind", "queue_id"), name="feed_pruning_of_queue"),
        ),
    ]
