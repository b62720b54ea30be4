"""An ordinary Celery app, whose task runs beside those in `tasks.py`. To try it:

export DJANGO_SETTINGS_MODULE=shop.celery_settings
python manage.py migrate
celery --app shop call shop.celery.welcome --args '["a@example.com"]'
python manage.py orbit
"""

import os

from celery import Celery
from django.core.mail import send_mail

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.celery_settings")

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(autoretry_for=(ConnectionRefusedError,), retry_backoff=True)
def welcome(email):
    """Retry only a refused connection. After another error, such as a timeout, the email may have been sent."""
    send_mail("Welcome", "Thank you for joining our shop.", None, [email])
