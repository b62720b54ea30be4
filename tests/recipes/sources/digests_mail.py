# A mail backend that is slow for as long as the file `hold` exists. It refuses a mail if `refuse-once` exists.
import time
from pathlib import Path
from smtplib import SMTPRecipientsRefused

from django.core.mail.backends import filebased


class EmailBackend(filebased.EmailBackend):
    def send_messages(self, messages):
        if Path("refuse-once").exists():
            Path("refuse-once").unlink()
            raise SMTPRecipientsRefused({messages[0].to[0]: (451, b"later")})
        while Path("hold").exists():
            Path("sending").touch()
            time.sleep(0.05)
        return super().send_messages(messages)
