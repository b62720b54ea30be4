"""Opens the admin site's pages and sends their forms, as an operator's browser does."""

import html
import re
from urllib.parse import urlencode

from django.contrib.auth.models import User
from django.contrib.messages import ERROR, get_messages
from django.test import Client
from django.urls import reverse

from tasks_app.models import Handler

_HIDDEN_INPUT = re.compile(r'<input type="hidden" name="([^"]+)"(?: value="([^"]*)")?')


def act_on_task(world, task, action, **entered):
    """Uses an action of a task's page, if the site offers it. Returns whether the site has carried it out."""
    return _send_form(world, reverse("admin:tasks_app_task_action", args=[task.task_id, action]), entered)


def act_on_function(world, name, action):
    handler = Handler.objects.filter(handler=name).earliest("pk")
    _send_form(world, reverse("admin:tasks_app_handler_action", args=[handler.pk, action]), {})


def act_on_all(world, action, filters, **entered):
    """Confirms a bulk action for a filtered task list. The server runs it later."""
    _send_form(world, f"{reverse('admin:tasks_app_bulk', args=[action])}?{urlencode(filters)}", entered)


def _send_form(world, address, entered):
    browser = Client()
    browser.force_login(User.objects.get_or_create(username="operator", is_staff=True, is_superuser=True)[0])
    page = browser.get(address)
    assert page.status_code in (200, 302), f"{address}: {page.status_code}"
    if page.status_code != 200:
        world.log("  not offered")
        return False
    hidden = {name: html.unescape(value) for name, value in _HIDDEN_INPUT.findall(page.content.decode())}
    answer = browser.post(address, {**hidden, "reason": "test", **entered})
    errors = [message for message in get_messages(answer.wsgi_request) if message.level == ERROR]
    is_done = answer.status_code == 302 and not errors
    if not is_done:
        world.log(f"  refused with status {answer.status_code} {' '.join(map(str, errors))[:60]}")
    return is_done
