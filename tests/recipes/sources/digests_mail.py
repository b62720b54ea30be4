# A mail backend that is slow for as long as the file `hold` exists.
import time
from pathlib import Path

from django.core.mail.backends import filebased


class EmailBackend(filebased.EmailBackend):
    def send_messages(self, messages):
        while Path("hold").exists():
            Path("sending").touch()
            time.sleep(0.05)
        return super().send_messages(messages)
