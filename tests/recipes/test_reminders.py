"""Runs `examples/recipes/reminders`."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
import requests

from tests.support.databases import connect
from tests.support.deadlines import age_task
from tests.support.programs import program_source
from tests.support.sdk.recipe_project import recipe_files

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]

DAY = timedelta(days=1)
MONDAY = (datetime.now(UTC) + 10 * DAY).replace(microsecond=0)
TUESDAY, WEDNESDAY = MONDAY + DAY, MONDAY + 2 * DAY
UNSENT = """
    SELECT id FROM public.orbit_outbox_outboxentry WHERE state = 'PENDING'
    UNION ALL SELECT id FROM public.orbit_outbox_outboxcommand WHERE state = 'PENDING'
"""
BLOCKED = """
    SELECT pid FROM pg_stat_activity
    WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE '%shop_appointment%'
"""


class Appointment:
    """An appointment of a new user, which has a reminder."""

    def __init__(self, recipe, starts_at):
        self.recipe, self.user = recipe, uuid4().hex
        self.cookies = recipe.web(f"log_in({self.user!r})")
        self.pk = recipe.web(f"shop.tasks.book({self.user!r}, {starts_at.isoformat()!r})")
        self.url = f"{recipe.url}/appointments/{self.pk}/move/"

    def move(self, starts_at):
        response = requests.post(self.url, {"starts_at": starts_at.isoformat()}, cookies=self.cookies, timeout=60)
        assert response.status_code == 200, response.text

    def move_at_once(self, *times):
        """Send a request for each time, and hold them all at the appointment's row until the last has arrived."""
        project = self.recipe.project
        with ThreadPoolExecutor() as pool, closing(connect(project.database_url)) as connection:
            connection.execute("BEGIN")
            connection.execute("SELECT id FROM public.shop_appointment WHERE id = %s FOR UPDATE", [self.pk])
            moves = [pool.submit(self.move, starts_at) for starts_at in times]
            self.recipe.wait_until(lambda: len(project.rows(BLOCKED)) == len(times))
            connection.execute("COMMIT")
        for move in moves:
            move.result()

    def saved_time(self):
        ((starts_at,),) = self.recipe.project.rows(
            f"SELECT starts_at FROM public.shop_appointment WHERE id = {self.pk}"
        )
        return starts_at.astimezone(UTC)

    def reminders(self):
        """Return the tasks that were not canceled, once the relay has delivered every call and cancel."""
        self.recipe.wait_until(lambda: not self.recipe.project.rows(UNSENT))
        return self.recipe.web(f"shop.tasks.reminders({self.pk})")

    def make_due(self, reminder):
        age_task(self.recipe.project.database_url, reminder["id"], int((30 * DAY).total_seconds()))

    def wait_for_reminders(self):
        self.recipe.wait_until(lambda: {reminder["state"] for reminder in self.reminders()} == {"SUCCEEDED"})

    def mails(self):
        return [mail.get_content().strip() for mail in self.recipe.mails() if mail["To"] == f"{self.user}@example.com"]


@pytest.fixture(scope="module")
def recipe(start_recipe):
    after = {
        "settings.py": 'TIME_ZONE = "UTC"',
        "shop/sending.py": recipe_files("newsletters")["shop/sending.py"],
        "shop/tasks.py": program_source(__file__, "reminders_probes"),
    }
    return start_recipe("reminders", after=after)


def text_for(starts_at):
    return f"We expect you on {starts_at:%Y-%m-%d at %H:%M}."


def assert_one_mail_a_day_before(appointment, starts_at):
    (reminder,) = appointment.reminders()
    assert (reminder["state"], datetime.fromisoformat(reminder["due"])) == ("SCHEDULED", starts_at - DAY)
    assert appointment.mails() == []

    appointment.make_due(reminder)
    appointment.wait_for_reminders()

    assert appointment.mails() == [text_for(starts_at)]


@pytest.mark.smoke
def test_a_reminder_moves_to_a_later_time(recipe):
    appointment = Appointment(recipe, MONDAY)
    assert len(appointment.reminders()) == 1

    appointment.move(TUESDAY)

    assert_one_mail_a_day_before(appointment, TUESDAY)


def test_a_reminder_moves_back_to_its_first_time(recipe):
    appointment = Appointment(recipe, MONDAY)

    for starts_at in (TUESDAY, MONDAY):
        assert len(appointment.reminders()) == 1
        appointment.move(starts_at)

    assert_one_mail_a_day_before(appointment, MONDAY)


def test_overlapping_moves_leave_one_reminder_for_the_saved_time(recipe):
    appointment = Appointment(recipe, MONDAY)

    appointment.move_at_once(TUESDAY, WEDNESDAY)

    assert appointment.saved_time() in (TUESDAY, WEDNESDAY)
    assert_one_mail_a_day_before(appointment, appointment.saved_time())


def test_overlapping_transactions_without_the_lock_leave_one_reminder(recipe):
    appointment = Appointment(recipe, MONDAY)
    assert len(appointment.reminders()) == 1

    recipe.web(f"shop.tasks.schedule_twice_without_lock({appointment.pk})")

    assert_one_mail_a_day_before(appointment, MONDAY)


def test_a_double_click_sends_one_mail_if_the_reminder_is_due_at_once(recipe):
    appointment = Appointment(recipe, MONDAY)
    soon = datetime.now(UTC) + timedelta(hours=1)

    appointment.move_at_once(soon, soon)
    appointment.wait_for_reminders()
    appointment.move(soon)  # A repeated request can also arrive after the mail has been sent.
    appointment.wait_for_reminders()

    assert appointment.mails() == [text_for(soon)]


def test_a_deploy_keeps_waiting_reminders_and_the_moves_made_during_it(recipe):
    unchanged, moved = Appointment(recipe, MONDAY), Appointment(recipe, MONDAY)
    assert len(moved.reminders()) == 1

    recipe.stop_instance()
    for starts_at in (TUESDAY, MONDAY, WEDNESDAY):
        moved.move(starts_at)
    recipe.instance = recipe.start_instance()

    assert_one_mail_a_day_before(unchanged, MONDAY)
    assert_one_mail_a_day_before(moved, WEDNESDAY)


def test_a_deleted_appointment_causes_no_mail(recipe):
    appointment = Appointment(recipe, MONDAY)
    (reminder,) = appointment.reminders()
    recipe.web(f"shop.models.Appointment.objects.filter(pk={appointment.pk}).delete()")

    appointment.make_due(reminder)
    appointment.wait_for_reminders()

    assert appointment.mails() == []


def test_an_invalid_time_or_another_user_moves_nothing(recipe):
    appointment = Appointment(recipe, MONDAY)
    stranger = recipe.web("log_in('stranger')")

    invalid = requests.post(appointment.url, {"starts_at": "soon"}, cookies=appointment.cookies, timeout=60)
    foreign = requests.post(appointment.url, {"starts_at": TUESDAY.isoformat()}, cookies=stranger, timeout=60)

    assert (invalid.status_code, foreign.status_code) == (400, 404)
    assert appointment.saved_time() == MONDAY
