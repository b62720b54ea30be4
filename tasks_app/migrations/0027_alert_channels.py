from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0026_inquiries"),
    ]

    operations = [
        migrations.CreateModel(
            name="AlertChannel",
            fields=[
                (
                    "channel_id",
                    tasks_app.fields.IdField(
                        db_comment="digest of the namespace, kind and destination", primary_key=True, serialize=False
                    ),
                ),
                ("namespace_id", tasks_app.fields.IdField(db_comment="tenant")),
                ("kind", tasks_app.fields.AsciiField(db_comment="what the alerts are about", max_length=16)),
                (
                    "next_at",
                    tasks_app.fields.InstantField(db_comment="no alert is claimed before; every write changes it"),
                ),
                (
                    "refilled_at",
                    tasks_app.fields.InstantField(db_comment="when the rate limit allows a full burst again"),
                ),
                (
                    "sent",
                    tasks_app.fields.LongTextField(
                        db_comment="JSON object: for each problem, its newest reported item and the alert's time"
                    ),
                ),
                ("claim_id", tasks_app.fields.IdField(db_comment="the alert that is being sent", null=True)),
                (
                    "claimed",
                    tasks_app.fields.LongTextField(db_comment="replaces sent when that alert is confirmed", null=True),
                ),
            ],
            options={
                "db_table": "orbit_alert_channel",
                "default_permissions": (),
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("claimed__isnull", False), ("claim_id__isnull", False)),
                            models.Q(
                                models.Q(("claimed__isnull", False), _negated=True),
                                models.Q(("claim_id__isnull", False), _negated=True),
                            ),
                            _connector="OR",
                        ),
                        name="alert_claimed_iff_claim",
                    )
                ],
            },
        ),
    ]
