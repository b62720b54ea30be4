from django.conf import settings
from django.db import models


class Answer(models.Model):
    id = models.UUIDField(primary_key=True)
    user = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    question = models.TextField()
    text = models.TextField(default="")
    is_complete = models.BooleanField(default=False)
