import base64
import secrets

from django.conf import settings
from django.db import models


def new_secret():
    return "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()


class Endpoint(models.Model):
    customer = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    url = models.URLField()
    secret = models.CharField(max_length=64, default=new_secret)
