from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0010_completionrecord")]

    operations = [
        migrations.AlterModelOptions(
            name="outboxentry",
            options={
                "verbose_name_plural": "outbox entries",
                "permissions": [
                    ("view_orbit", "Can use Orbit's admin site as a viewer"),
                    ("operate_orbit", "Can use Orbit's admin site as an operator"),
                    ("administer_orbit", "Can use Orbit's admin site as an admin"),
                ],
            },
        )
    ]
