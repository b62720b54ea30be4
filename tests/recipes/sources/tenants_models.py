from django.db import models


class Tenant(models.Model):
    subdomain = models.CharField(max_length=63)
