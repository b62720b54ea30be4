"""Runs `examples/recipes/exports` with two rows in each part."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from uuid import uuid4

import pytest
import requests

from tests.support.databases import connect
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, execute

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]

PART_ROWS = 2
ID_GAP = 1_000  # The number of parts must depend on the rows, and not on the range of their IDs.
HEADER = "\ufeffid,email,total"
BLOCKED = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
COUNT_BACKFILLS = (
    "len(list(shop.tasks.backfill_emails.get_backend().client.list_tasks(handler='shop.tasks.backfill_emails')))"
)


class Browser:
    """The browser of a new user who may export orders."""

    def __init__(self, recipe):
        self.recipe, self.url = recipe, f"{recipe.url}/export/"
        name = uuid4().hex
        self.cookies = recipe.web(f"log_in({name!r})")
        recipe.web(f"User.objects.filter(username={name!r}).update(is_superuser=True)")

    def click(self, **button):
        response = requests.post(self.url, button, cookies=self.cookies, timeout=60)
        assert response.status_code == 200, response.text

    def double_click(self):
        both_are_ready = threading.Barrier(2, timeout=60)

        def click():
            both_are_ready.wait()
            self.click()

        with ThreadPoolExecutor() as pool:
            for call in [pool.submit(click), pool.submit(click)]:
                call.result()

    def page(self):
        return requests.get(self.url, cookies=self.cookies, timeout=60).text

    def wait_for(self, text):
        self.recipe.wait_until(lambda: text in self.page(), SECONDS)

    def download(self):
        return requests.get(f"{self.url}orders.csv", cookies=self.cookies, timeout=60)


@pytest.fixture(scope="module")
def running_recipe(start_recipe):
    before = {f"shop/{name}.py": program_source(__file__, f"exports_{name}") for name in ("models", "storage")}
    after = {"shop/tasks.py": f"PART_ROWS = {PART_ROWS}", "settings.py": program_source(__file__, "exports_settings")}
    return start_recipe("exports", before=before, after=after)


@pytest.fixture
def recipe(running_recipe):
    """The project, without the orders and files of earlier tests."""
    yield running_recipe
    for pattern in ("hold", "held-*", "media/exports/*/*"):
        for path in running_recipe.folder.glob(pattern):
            path.unlink()
    execute(running_recipe.project.database_url, "DELETE FROM public.shop_order")


def create_orders(recipe, count, first=1):
    """Create orders, and return their lines in an export."""
    last = first + count - 1
    rows = f"SELECT n * {ID_GAP}, 'User' || n || '@example.com', n FROM generate_series({first}, {last}) n"
    execute(recipe.project.database_url, f"INSERT INTO public.shop_order (id, email, total) {rows}")
    return [f"{number * ID_GAP},User{number}@example.com,{number}" for number in range(first, last + 1)]


def part_files(recipe):
    return list(recipe.folder.glob("media/exports/*/*"))


def wait_until_two_parts_are_held(recipe):
    recipe.wait_until(lambda: len(list(recipe.folder.glob("held-*"))) == 2)


def wait_until_all_tasks_have_ended(recipe):
    unfinished = "['SCHEDULED', 'READY', 'RESERVED', 'RUNNING']"
    recipe.wait_until(f"not list(shop.tasks.export_orders.get_backend().client.list_tasks(states={unfinished}))")


def test_a_double_click_starts_one_export_that_outlasts_a_deploy(recipe):
    parts = 1001
    lines = create_orders(recipe, parts * PART_ROWS - 1)
    browser = Browser(recipe)
    (recipe.folder / "hold").touch()

    browser.double_click()
    browser.wait_for(f"<p>3 of {parts} parts exported")
    wait_until_two_parts_are_held(recipe)
    create_orders(recipe, 10, first=len(lines) + 1)  # The parent must not plan its parts again.
    recipe.instance.process.terminate()
    (recipe.folder / "hold").unlink()
    recipe.instance.process.wait(SECONDS)
    assert f"of {parts} parts exported" in browser.page()
    recipe.instance = recipe.start_instance()
    browser.wait_for("Download the export")

    assert browser.download().text.splitlines() == [HEADER, *lines]
    wait_until_all_tasks_have_ended(recipe)
    assert len(part_files(recipe)) == parts


def test_a_stopped_export_starts_no_further_part_and_can_be_started_again(recipe):
    lines = create_orders(recipe, 10 * PART_ROWS)
    browser = Browser(recipe)
    (recipe.folder / "hold").touch()
    browser.click()
    browser.wait_for("<p>3 of 10 parts exported")
    wait_until_two_parts_are_held(recipe)

    browser.click(stop="")
    browser.wait_for("The export was stopped.")
    (recipe.folder / "hold").unlink()
    wait_until_all_tasks_have_ended(recipe)

    assert len(part_files(recipe)) == 3 + 2
    assert browser.download().status_code == 404

    browser.click()
    browser.wait_for("Download the export")

    assert browser.download().text.splitlines() == [HEADER, *lines]


def test_a_retried_part_replaces_its_incomplete_file(recipe):
    lines = create_orders(recipe, 3)
    browser = Browser(recipe)
    (recipe.folder / "fail-once").touch()

    browser.click()
    browser.wait_for("Download the export")

    assert not (recipe.folder / "fail-once").exists()
    assert browser.download().text.splitlines() == [HEADER, *lines]


def test_a_spreadsheet_reads_each_address_as_text(recipe):
    emails = ["=1+1&A1@example.com", "+1@example.com", "-1@example.com", "ada@bücher.example"]
    rows = ", ".join(f"({number}, '{email}', -5)" for number, email in enumerate(emails))
    execute(recipe.project.database_url, f"INSERT INTO public.shop_order (id, email, total) VALUES {rows}")
    browser = Browser(recipe)

    browser.click()
    browser.wait_for("Download the export")

    assert browser.download().text.splitlines() == [
        HEADER,
        "0,'=1+1&A1@example.com,-5",
        "1,'+1@example.com,-5",
        "2,'-1@example.com,-5",
        "3,ada@bücher.example,-5",
    ]


def test_an_empty_table_gives_only_the_header_and_only_to_its_exporter(recipe):
    browser, other = Browser(recipe), Browser(recipe)

    browser.click()
    browser.wait_for("Download the export")

    assert browser.download().text.splitlines() == [HEADER]
    assert other.download().status_code == 404
    assert "Download the export" not in other.page()


@contextmanager
def locked_orders(recipe):
    """Hold every part of a backfill at its first write, as long transactions of the project would."""
    with closing(connect(recipe.project.database_url)) as connection:
        connection.cursor().execute("BEGIN")
        connection.cursor().execute("SELECT id FROM public.shop_order FOR UPDATE")
        yield


def wait_until_two_parts_are_blocked(recipe):
    recipe.wait_until(lambda: len(recipe.project.rows(BLOCKED)) == 2)


def changed_orders(recipe):
    return len(recipe.project.rows("SELECT id FROM public.shop_order WHERE email = LOWER(email)"))


def test_a_backfill_that_is_called_twice_runs_once_and_outlasts_a_deploy(recipe):
    create_orders(recipe, 10 * PART_ROWS)
    backfills_before = recipe.web(COUNT_BACKFILLS)

    with locked_orders(recipe):
        for _ in range(2):
            recipe.web("shop.tasks.backfill_emails.enqueue().id")
        wait_until_two_parts_are_blocked(recipe)
        recipe.instance.process.terminate()
        recipe.wait_until(lambda: "draining" in recipe.instance.output())
    recipe.instance.process.wait(SECONDS)
    assert changed_orders(recipe) == 2 * PART_ROWS
    recipe.instance = recipe.start_instance()
    wait_until_all_tasks_have_ended(recipe)

    assert changed_orders(recipe) == 10 * PART_ROWS
    assert recipe.web(COUNT_BACKFILLS) == backfills_before + 1


def test_a_stopped_backfill_starts_no_further_part(recipe):
    create_orders(recipe, 10 * PART_ROWS)
    backend = "shop.tasks.backfill_emails.get_backend()"

    with locked_orders(recipe):
        recipe.web("shop.tasks.backfill_emails.enqueue().id")
        wait_until_two_parts_are_blocked(recipe)
        recipe.web(f"{backend}.cancel_all(tag='backfill:emails')")
        recipe.wait_until(f"len(list({backend}.client.list_tasks(tag='backfill:emails', states=['CANCELED']))) >= 8")
    wait_until_all_tasks_have_ended(recipe)

    assert changed_orders(recipe) <= 2 * PART_ROWS
