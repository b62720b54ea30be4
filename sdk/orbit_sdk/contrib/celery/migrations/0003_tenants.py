from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_celery", "0002_delivery_origin_at")]

    operations = [
        migrations.AddField(
            model_name="delivery",
            name="tenant",
            field=models.CharField(help_text="by the option CURRENT_TENANT", max_length=64, null=True),
        ),
        migrations.AddField(
            model_name="revocation",
            name="tenant",
            field=models.CharField(help_text="that was active at the revoke", max_length=64, null=True),
        ),
        migrations.AddField(
            model_name="revocation",
            name="subject",
            field=models.CharField(help_text="a digest of the ID or stamp", max_length=32, null=True),
        ),
        migrations.AddIndex(
            model_name="revocation", index=models.Index(fields=["subject"], name="orbit_revocation_subject")
        ),
    ]
