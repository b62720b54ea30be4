from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0004_outboxcommand")]

    operations = [
        migrations.CreateModel(
            name="NodeAddress",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("namespace", models.CharField(help_text="application/namespace", max_length=129)),
                ("machine", models.CharField(help_text="the host name", max_length=255)),
                ("url", models.CharField(help_text="the node's base URL", max_length=300)),
                ("seen_at", models.DateTimeField(help_text="the last heartbeat")),
            ],
            options={"verbose_name_plural": "node addresses"},
        ),
    ]
