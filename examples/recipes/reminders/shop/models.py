from django.conf import settings
from django.db import models


class Appointment(models.Model):
    user = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE)
    starts_at = models.DateTimeField()
