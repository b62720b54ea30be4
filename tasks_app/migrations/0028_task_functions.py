"""Adds the run times and the pauses of task functions."""

from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0027_alert_channels"),
    ]

    operations = [
        migrations.CreateModel(
            name="RunTally",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "span_seconds",
                        "began_at",
                        "queue_id",
                        "handler_ref",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("span_seconds", models.IntegerField(db_comment="as in orbit_throughput")),
                ("began_at", tasks_app.fields.InstantField(db_comment="as in orbit_throughput")),
                ("queue_id", tasks_app.fields.IdField(db_comment="of which queue")),
                ("handler_ref", models.BigIntegerField(db_comment="of which handler")),
                ("became_unknown", models.IntegerField(db_comment="tasks whose outcome became unknown", default=0)),
                ("ran_5_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_10_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_25_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_50_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_100_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_250_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_500_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_1000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_2500_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_5000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_10000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_25000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_60000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_150000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_300000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_600000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_1500000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_3600000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_10800000_ms", models.IntegerField(db_comment="attempts in this bucket", default=0)),
                ("ran_longer", models.IntegerField(db_comment="attempts that ran longer", default=0)),
            ],
            options={
                "db_table": "orbit_run_tally",
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="HandlerPause",
            fields=[
                ("pause_ref", models.BigAutoField(db_comment="has no meaning", primary_key=True, serialize=False)),
                ("handler", tasks_app.fields.ExactTextField(db_comment="as in orbit_handler", max_length=128)),
                ("reason", models.CharField(db_comment="as given by the operator", max_length=1000)),
                ("paused_at", tasks_app.fields.InstantField(db_comment="when it was paused")),
                ("namespace", tasks_app.fields.Reference(db_comment="whose handler", to="tasks_app.namespace")),
            ],
            options={
                "db_table": "orbit_handler_pause",
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("namespace", "handler"), name="handler_pause_unique")],
            },
        ),
    ]
