"""The Simplified Chinese catalogs translate every message of the admin site, and contain nothing else."""

import ast
import gettext
import re
from functools import cache
from importlib.metadata import version
from pathlib import Path

import pytest
import unfold
from django.contrib.auth.models import User
from django.db import models
from django.test import Client
from django.urls import reverse
from django.utils import translation

from tasks_app import errors
from tasks_app.admin.audit import type_label
from tasks_app.contract.states import Words
from tests.tasks_app.admin.world import World, pages, text

ROOT = Path(__file__).resolve().parents[3]
CODE = ("tasks_app/admin", "workers_app", "lifecycle_app", "orbit_project")
TEMPLATES = ("templates", "lifecycle_app/templates")
SERVER_CATALOGS = ("locale", "lifecycle_app/locale")
CATALOGS = (*SERVER_CATALOGS, "sdk/orbit_sdk/contrib/django/locale")
MARKERS = {"_", "gettext", "gettext_lazy", "gettext_noop", "ngettext", "ngettext_lazy", "pgettext", "pgettext_lazy"}
CONTEXT_SEPARATOR = "\x04"
THEME = ("Light", "Dark", "System", "Filters", "Apply Filters", "Reset filters", "Type to search", "Next", "Previous")
THEME += ("Available shortcuts", "Navigate", "Select", "Nothing matched your search", "Run the selected action")
ONLY_IN_OLDEST_THEME = {
    *("Expand row", "Loading more results...", "More actions", "No recent searches", "Select all rows"),
    "No results matching your query",
    "This page yielded into no results. Create a new item or reset your filters.",
}
_STRING = r"""u?(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
_CALL = re.compile(rf"\b(?:[np]?gettext|_)\({_STRING}(?:, {_STRING})*")


def model_labels(model: type[models.Model]) -> set[str]:
    """The labels of a model, its fields and their choices, in the active language."""
    meta = model._meta
    labels = {str(meta.verbose_name), str(meta.verbose_name_plural)}
    for field in meta.fields:
        labels.add(str(field.verbose_name))
        if field.remote_field is None:
            labels |= {str(label) for value, label in (field.choices or ())}
    return labels


def messages_in_code(source: str) -> set[str]:
    found = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and (marker := getattr(node.func, "id", "")) in MARKERS:
            key = node.args[:2] if marker.startswith("pgettext") else node.args[:1]
            if all(isinstance(part, ast.Constant) for part in key):
                found.add(CONTEXT_SEPARATOR.join(part.value for part in key))
    return found


def messages_in_template(source: str) -> set[str]:
    calls = _CALL.findall(translation.templatize(source))
    return messages_in_code("\n".join(f"{call})" for call in calls))


def sources(folders: tuple[str | Path, ...], suffix: str) -> list[str]:
    found = [path.read_text(encoding="utf-8") for folder in folders for path in (ROOT / folder).rglob(f"*{suffix}")]
    assert found
    return found


@cache
def own_messages() -> frozenset[str]:
    found = {message for source in sources(CODE, ".py") if "gettext" in source for message in messages_in_code(source)}
    found |= {message for source in sources(TEMPLATES, ".html") for message in messages_in_template(source)}
    found |= {label for page in pages() for label in model_labels(page.model)}
    found |= {str(name) for page in pages() for _codename, name in page.model._meta.permissions}
    return frozenset(found - {""})


def unused(messages: set[str]) -> set[str]:
    """Returns the messages that neither Orbit nor the theme can look up."""
    default_errors = {kind.default_message for kind in vars(errors).values() if hasattr(kind, "default_message")}
    enums = [*models.TextChoices.__subclasses__(), *models.IntegerChoices.__subclasses__(), *Words.__subclasses__()]
    choices = {str(label) for enum in enums for _, label in enum.choices}
    theme_folder = (Path(unfold.__file__).parent,)
    theme = "".join(sources(theme_folder, ".html") + sources(theme_folder, ".py"))
    remaining = messages - own_messages() - default_errors - choices - {"- Select an option -"}  # Django's
    if version("django-unfold") != "0.91.0":
        remaining -= ONLY_IN_OLDEST_THEME
    return {one for one in remaining if not re.search(rf"""(trans|translate|_\() ?["']{re.escape(one)}["']""", theme)}


def compiled(folder: str) -> dict[str, str]:
    """The translations in a .mo file. A message with a plural form is listed under its singular."""
    with (ROOT / folder / "zh_Hans/LC_MESSAGES/django.mo").open("rb") as file:
        catalog = gettext.GNUTranslations(file)._catalog
    return {key[0] if isinstance(key, tuple) else key: value for key, value in catalog.items() if key}


def entries(folder: str) -> list[dict[str, str]]:
    """The entries of a .po file without its header, each as a mapping from keyword to text."""
    text = (ROOT / folder / "zh_Hans/LC_MESSAGES/django.po").read_text(encoding="utf-8")
    found = []
    for block in text.replace('"\n"', "").split("\n\n"):
        lines = re.findall(r'^(msgctxt|msgid_plural|msgid|msgstr)(?:\[0\])? (".*")$', block, re.M)
        found.append({keyword: ast.literal_eval(value) for keyword, value in lines})
    return [entry for entry in found if entry.get("msgid")]


def written(folder: str) -> dict[str, str]:
    """The translations in a .po file, in the same form as `compiled`."""
    found = {}
    for entry in entries(folder):
        key = CONTEXT_SEPARATOR.join(entry[keyword] for keyword in ("msgctxt", "msgid") if keyword in entry)
        found[key] = entry["msgstr"]
    return found


def untranslated(messages: frozenset[str] | set[str]) -> set[str]:
    """A message is translated if one of Orbit's catalogs or Django's has it."""
    missing = set(messages).difference(*map(compiled, SERVER_CATALOGS))
    with translation.override("zh-hans"):
        return {message for message in missing if translation.gettext(message) == message}


def test_every_message_is_translated():
    assert len(own_messages()) > 300
    assert not untranslated(own_messages())


@pytest.mark.parametrize("folder", SERVER_CATALOGS)
def test_every_translation_is_used(folder: str):
    assert unused({"Dashboard", "Apply Filters", "No page says this"}) == {"No page says this"}
    assert not unused(set(written(folder)))


def test_models_and_their_fields_are_shown_in_the_active_language():
    for page in pages():
        english = model_labels(page.model)
        with translation.override("zh-hans"):
            assert not english & model_labels(page.model), page.model


def test_pickers_are_in_the_language_of_the_user(world: World, client_of):
    client = client_of("admin", language="zh-hans")
    User.objects.update(is_superuser=True)
    world.failed()

    group_form, task_list = (text(client.get(f"/admin/{path}/")) for path in ("auth/group/add", "tasks_app/task"))

    assert "任务 | 可以取消任务" in group_form and "任务 | 可以查看任务" in group_form
    assert "任务 | Can" not in group_form and "| Can view" not in group_form
    assert "- 请选择 -" in task_list and "Select an option" not in task_list


@pytest.mark.parametrize("object_type", ["operation", "export", "user", "operator", "database"])
def test_the_audit_log_names_each_type_of_object_in_chinese(object_type: str):
    with translation.override("en"):
        english = type_label(object_type)
    with translation.override("zh-hans"):
        assert type_label(object_type) != english


def test_the_messages_of_the_theme_are_translated():
    assert not untranslated(set(THEME))


@pytest.mark.parametrize("folder", CATALOGS)
def test_the_compiled_catalog_is_up_to_date(folder: str):
    """The .mo files are committed, so that installing Orbit does not require gettext."""
    assert len(written(folder)) > 30
    assert compiled(folder) == written(folder)


@pytest.mark.parametrize("folder", CATALOGS)
def test_placeholders_are_the_same_in_both_languages(folder: str):
    placeholder = re.compile(r"%\(\w+\)[sd]")
    for entry in entries(folder):
        source, chinese = entry.get("msgid_plural", entry["msgid"]), entry["msgstr"]
        assert set(placeholder.findall(source)) == set(placeholder.findall(chinese)), source
        has_lone_percent_sign = "%" in placeholder.sub("", chinese).replace("%%", "")
        assert not (placeholder.search(source) and has_lone_percent_sign), f"double the percent sign in {chinese}"


@pytest.mark.parametrize(("language", "title"), [("en", "Dashboard"), ("zh-hans", "仪表盘")])
def test_the_dashboard_is_in_the_language_of_the_user(world: World, client_of, language: str, title: str):
    assert title in client_of("viewer", language=language).get(reverse("admin:index")).content.decode()


def test_the_language_is_chosen_by_post(database: None):
    client = Client()
    assert client.post(reverse("set_language"), {"language": "zh-hans", "next": "/admin/"}).status_code == 302
    assert client.cookies["orbit_node_django_language"].value == "zh-hans"
