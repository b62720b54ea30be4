from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0031_audit_position")]

    operations = [
        migrations.AddField(
            model_name="task",
            name="expires_in_ms",
            field=models.BigIntegerField(null=True, db_comment="as submitted; a replay gets this period again"),
        ),
    ]
