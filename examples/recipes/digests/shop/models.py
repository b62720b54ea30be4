from django.conf import settings
from django.db import models


class Event(models.Model):
    user = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    text = models.TextField()
    digest_id = models.UUIDField(null=True, db_index=True)  # It is empty until a digest includes the event.
