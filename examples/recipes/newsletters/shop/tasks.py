from orbit_sdk import RetryPolicy
from orbit_sdk.contrib.django import task

from shop.models import Newsletter, Subscriber
from shop.sending import send_or_retry


@task(atomic=True)
def start_mailing(newsletter_id):
    newsletter = Newsletter.objects.select_for_update().get(pk=newsletter_id)
    if newsletter.status == "started":
        subscriber_ids = Subscriber.objects.filter(is_active=True).values_list("pk", flat=True)
        calls = [((newsletter_id, subscriber_id), {}) for subscriber_id in subscriber_ids]
        send_newsletter.using(tags=f"newsletter:{newsletter_id}").enqueue_many(calls)


@task(queue_name="newsletter", retry=RetryPolicy.on_request(12, max_backoff_ms=600_000))
def send_newsletter(newsletter_id, subscriber_id):
    subscriber = Subscriber.objects.filter(pk=subscriber_id, is_active=True).first()
    newsletter = Newsletter.objects.filter(pk=newsletter_id, status="started").first()
    if subscriber and newsletter:  # Either can change while the mail is waiting.
        send_or_retry(newsletter.subject, newsletter.body, subscriber.email)
