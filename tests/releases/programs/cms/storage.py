"""A file storage that lets a test hold a worker in the middle of Wagtail's deletion task."""

import time
from pathlib import Path

from django.core.files.storage import FileSystemStorage
from django.utils.deconstruct import deconstructible


@deconstructible
class StallingStorage(FileSystemStorage):
    def delete(self, name):
        while Path("stall").exists():
            Path("stalled").touch()
            time.sleep(0.05)
        super().delete(name)
