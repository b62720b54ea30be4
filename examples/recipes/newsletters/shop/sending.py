from smtplib import SMTPRecipientsRefused, SMTPResponseException
from socket import gaierror

from django.core.mail import send_mail
from orbit_sdk import Retry


def send_or_retry(subject, body, address):
    try:
        send_mail(subject, body, None, [address])
    except (ConnectionRefusedError, gaierror) as error:
        raise Retry("The mail server cannot be reached.") from error
    except (SMTPRecipientsRefused, SMTPResponseException) as error:
        code = reply_code(error)
        if 400 <= code < 500:
            raise Retry(f"The mail server answered with {code}.") from error
        raise


def reply_code(error):
    if isinstance(error, SMTPRecipientsRefused):
        [(code, _)] = error.recipients.values()
        return code
    return error.smtp_code
