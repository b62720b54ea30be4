import time
from django.db import models
from orbit_sdk import Fail


class Order(models.Model):
    email = models.TextField()
    total = models.IntegerField()

    def save(self, **options):
        if self.email == "slow":  # A part with such rows outlasts the test, unless it is canceled.
            time.sleep(1)
        if self.email == "broken" and not Order.objects.filter(email="repaired").exists():
            raise Fail("BROKEN", "not repaired yet")
        super().save(**options)
