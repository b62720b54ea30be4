"""A storage that a test steers by creating files in the project's folder."""

import time
from pathlib import Path

from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage

PARTS_BEFORE_HOLD = 3


class SteeredStorage(FileSystemStorage):
    def save(self, name, content, max_length=None):
        number = int(Path(name).stem)
        if number == 0 and Path("fail-once").exists():
            Path("fail-once").unlink()
            super().save(name, ContentFile(b"incomplete"))
            raise OSError("The disk is full.")
        while number >= PARTS_BEFORE_HOLD and Path("hold").exists():
            Path(f"held-{number}").touch()
            time.sleep(0.02)
        return super().save(name, content, max_length)
