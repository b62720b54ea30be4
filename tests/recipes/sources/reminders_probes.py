# This source follows the tasks of the guide, which define some of its names.
# ruff: noqa: F821
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

from django.contrib.auth.models import User
from django.db import connection, transaction


@transaction.atomic
def book(username, starts_at):
    user = User.objects.get(username=username)
    appointment = Appointment.objects.create(user=user, starts_at=datetime.fromisoformat(starts_at))
    schedule_reminder(appointment)
    return appointment.pk


def schedule_twice_without_lock(appointment_id):
    """Schedule the reminder in two transactions, of which neither commits before the other has enqueued its task."""
    both_have_enqueued = threading.Barrier(2, timeout=60)

    def schedule():
        with transaction.atomic():
            schedule_reminder(Appointment.objects.get(pk=appointment_id))
            both_have_enqueued.wait()
        connection.close()

    with ThreadPoolExecutor() as pool:
        for call in [pool.submit(schedule), pool.submit(schedule)]:
            call.result()


def reminders(appointment_id):
    """Describe the appointment's tasks in Orbit that were not canceled."""
    tasks = send_reminder.get_backend().client.list_tasks(tag=f"reminder:{appointment_id}")
    return [
        {"id": found.task_id, "state": found.state.value, "due": found.available_at.isoformat()}
        for found in tasks
        if found.state != "CANCELED"
    ]
