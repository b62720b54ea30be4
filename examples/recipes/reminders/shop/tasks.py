from datetime import timedelta

from django.utils import timezone
from orbit_sdk import RetryPolicy
from orbit_sdk.contrib.django import task

from shop.models import Appointment
from shop.sending import send_or_retry


def schedule_reminder(appointment):
    tag = f"reminder:{appointment.pk}"
    due = appointment.starts_at - timedelta(days=1)
    send_reminder.get_backend().cancel_all(tag=tag, reason="The appointment was moved")
    send_reminder.using(tags=tag, run_after=due).enqueue(appointment.pk)


@task(unique=True, retry=RetryPolicy.on_request(10))
def send_reminder(appointment_id):
    appointment = Appointment.objects.filter(pk=appointment_id, starts_at__gt=timezone.now()).first()
    if appointment is None:  # It was deleted, or has already begun.
        return
    starts_at = timezone.localtime(appointment.starts_at)
    send_or_retry("Your appointment", f"We expect you on {starts_at:%Y-%m-%d at %H:%M}.", appointment.user.email)
