from django.conf import settings
from django.db import models


class Job(models.Model):
    id = models.UUIDField(primary_key=True)
    user = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    question = models.TextField()
    document = models.FileField(upload_to="documents")
    text = models.TextField(default="")  # what the model is writing
    draft = models.TextField(default="")  # the mail that needs approval
    is_stopped = models.BooleanField(default=False)


class Note(models.Model):
    job = models.ForeignKey(Job, on_delete=models.CASCADE, related_name="notes")
    text = models.TextField()
