from datetime import timedelta
from uuid import UUID, uuid4

from django.contrib.auth import get_user_model
from django.db import transaction
from orbit_sdk import Debounce, RetryPolicy
from orbit_sdk.contrib.django import task

from shop.models import Event
from shop.sending import send_or_retry

WAIT = timedelta(minutes=10)
MAX_WAIT = timedelta(hours=1)


@transaction.atomic
def notify(user, text):
    Event.objects.create(user=user, text=text)
    debounce = Debounce(f"user:{user.pk}", wait=WAIT, max_wait=MAX_WAIT)
    collect_digest.using(debounce=debounce).enqueue(user.pk)


@task(atomic=True)
def collect_digest(user_id):
    digest_id = uuid4()
    if Event.objects.filter(user_id=user_id, digest_id=None).update(digest_id=digest_id):
        send_digest.enqueue(user_id, digest_id)


@task(retry=RetryPolicy.on_request(12, max_backoff_ms=600_000))
def send_digest(user_id, digest_id: UUID):
    texts = Event.objects.filter(digest_id=digest_id).order_by("pk").values_list("text", flat=True)
    if texts:  # The user or the events may have been deleted.
        user = get_user_model().objects.get(pk=user_id)
        send_or_retry("Your recent activity", "\n".join(texts), user.email)
