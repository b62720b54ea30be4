"""Uses every kind of link and form that the admin site shows to a user, and reports those that lead to a refusal."""

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from html.parser import HTMLParser
from typing import Any
from urllib.parse import parse_qsl, urlencode, urljoin, urlsplit

from django.test import Client
from django.urls import resolve

from tests.tasks_app.admin.world import START

_IDS = re.compile(r"[0-9a-f]{32}[^/]*|\d+")
# The links on these pages depend on the object's state, so each object is opened.
_VARIED = re.compile(r"tasks_app_(task|queue|plan|credential)_change")
# These forms would end the session, change its language or permissions, or call a webhook's address.
_UNSENT = re.compile(r"/admin/(logout|password_change|auth)/|/setlang/|/webhook/.*/do/test/")


@dataclass
class Control:
    """A link, or a form with the values that it sends."""

    address: str
    shown_on: str
    method: str = "get"
    values: list[tuple[str, str]] = field(default_factory=list)

    def kind(self) -> tuple[Any, ...]:
        """What controls have in common that the same code answers."""
        parts = urlsplit(self.address)
        query = [*parse_qsl(parts.query), *self.values]
        choices = sorted({(name, value if name in ("tab", "action") else "") for name, value in query})
        is_varied = not query and _VARIED.fullmatch(resolve(parts.path).url_name or "")
        return self.method, parts.path if is_varied else _IDS.sub("ID", parts.path), *choices


class _Controls(HTMLParser):
    """Collects a page's controls. Forms keep their initial values, with a reason and the first row selected."""

    def __init__(self, address: str, html: str) -> None:
        super().__init__()
        self._address, self._select = address, ""
        self._form: Control | None = None
        self._list_actions: list[str] = []
        self._has_button = False
        self.found: list[Control] = []
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = {name: value or "" for name, value in attrs}
        if tag == "a" and "href" in given:
            self.found.append(Control(self._absolute(given["href"]), self._address))
        elif tag == "form":
            self._form = Control(self._absolute(given.get("action", "")), self._address, given.get("method", "get"))
        elif self._form is not None:
            self._has_button |= given.get("type", "submit" if tag == "button" else "") == "submit"
            self._read_field(tag, given, self._form.values)

    def _read_field(self, tag: str, given: dict[str, str], values: list[tuple[str, str]]) -> None:
        name, value = given.get("name", ""), given.get("value", "")
        if tag == "select":
            self._select = name
        elif tag == "option" and self._select == "action" and value:
            self._list_actions.append(value)
        elif tag == "option" and "selected" in given:
            values.append((self._select, value))
        elif name == "reason":
            values.append((name, "I looked"))
        elif given.get("type") in ("checkbox", "radio"):
            if "checked" in given or (name == "_selected_action" and name not in dict(values)):
                values.append((name, value))
        elif tag == "input" and name:
            values.append((name, value))

    def handle_endtag(self, tag: str) -> None:
        if tag == "form" and self._form is not None:
            form, choices = self._form, [[("action", name)] for name in self._list_actions] or [[]]
            if self._has_button:  # Django wraps even a read-only page in a form.
                self.found += [replace(form, values=form.values + choice) for choice in choices]
            self._form, self._list_actions, self._has_button = None, [], False

    def _absolute(self, address: str) -> str:
        return urljoin(self._address, address).partition("#")[0]


class Crawl:
    """Opens all pages first, and then sends the forms that change something.

    `has_filters=False` skips the lists' own filters and searches, which take most of the time.
    """

    def __init__(self, client: Client, *, has_filters: bool = True, sends_forms: bool = True) -> None:
        self.refusals: list[str] = []
        self.pages: dict[str, str] = {}
        self._client, self._has_filters = client, has_filters
        self._links, self._forms = deque([Control(START, "")]), deque[Control]()
        self._kinds: set[tuple[Any, ...]] = set()
        self._has_changed_data = False
        while self._links or (sends_forms and self._forms):
            self._use((self._links or self._forms).popleft())

    def _use(self, control: Control) -> None:
        address = control.address
        if control.method == "post":
            self._has_changed_data = True
            body, form_type = urlencode(control.values), "application/x-www-form-urlencoded"
            response = self._client.post(address, body, content_type=form_type)
        else:
            address = f"{urlsplit(address).path}?{urlencode(control.values)}" if control.values else address
            response = self._client.get(address)
        if response.status_code == 302:
            self._add(Control(urljoin(address, response["Location"]), f"the answer to {address}"))
        elif response.status_code >= 400 and not (response.status_code == 404 and self._has_changed_data):
            self.refusals.append(f"{response.status_code} {control.method} {address}, shown on {control.shown_on}")
        elif "text/html" in response["Content-Type"]:
            self.pages[address] = response.text
            for shown in self._worth_using(address, response.text):
                self._add(shown)
        else:
            response.getvalue()  # a download

    def _worth_using(self, address: str, html: str) -> Iterator[Control]:
        path = urlsplit(address).path
        is_list = (resolve(path).url_name or "").endswith("_changelist")
        for control in _Controls(address, html).found:
            is_filter = is_list and control.method == "get" and urlsplit(control.address).path == path
            # Filters are tried one at a time, because their combinations have no end.
            if not is_filter or (self._has_filters and address == path):
                yield control

    def _add(self, control: Control) -> None:
        is_form = control.method == "post"
        if not control.address.startswith(START) or (is_form and _UNSENT.search(control.address)):
            return
        if control.kind() not in self._kinds:
            self._kinds.add(control.kind())
            (self._forms if is_form else self._links).append(control)
