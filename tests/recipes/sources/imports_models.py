import time
from pathlib import Path

from django.db import models


class Order(models.Model):
    email = models.EmailField(unique=True)
    total = models.IntegerField()

    def save(self, **options):
        """Keep the parts of one import running until the test has begun its deploy."""
        while self.email.endswith("@held.example") and not Path("released").exists():
            Path("holding").touch()
            time.sleep(0.05)
        super().save(**options)
