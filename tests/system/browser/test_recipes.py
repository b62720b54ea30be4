"""The manual's recipes for an import and for a user's own jobs, with their own code in a project with `NODE`."""

import secrets
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.guides.examples import guide
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.mounted_project import PASSWORD, mount_site
from tests.support.sdk.node_project import project_on
from tests.support.sdk.recipe_project import recipe_files
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.postgresql_only("is what the guides address")]
SECONDS = 60
SETTINGS = """
INSTALLED_APPS += ["shop"]
TASKS["default"]["QUEUES"] = ["default", "bulk"]
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
MODELS = program_source(__file__, "recipes_models")
URLS = program_source(__file__, "recipes_urls")
SHOP = "sys.modules['shop.tasks']"
ORDERS = "sys.modules['shop.models'].Order.objects"


def append(path, *parts):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write("\n".join(parts))


def write_shop(folder):
    imports, tags = recipe_files("imports"), guide("tags").code
    export = guide("results").code("def export(")
    append(folder / "__init__.py")
    append(folder / "models.py", MODELS)
    append(folder / "order_files.py", imports["shop/order_files.py"], "PART_ROWS = 100")
    append(folder / "tasks.py", imports["shop/tasks.py"], tags("def pack"), export, "export_one = print")
    append(folder / "views.py", imports["shop/views.py"], tags("def my_jobs"))
    append(folder / "templates/shop/import.html", imports["shop/templates/shop/import.html"])
    append(folder / "templates/shop/my_jobs.html", tags("<ul>"))


@pytest.fixture(scope="module")
def shop(tmp_path_factory, django_db_setup, django_db_blocker):
    with ExitStack() as stack:
        database, folder = stack.enter_context(private_database("recipes")), tmp_path_factory.mktemp("recipes")
        with django_db_blocker.unblock():
            copy_schema(database)
        project = project_on(database, folder, stack)
        write_shop(folder / "shop")
        append(folder / "settings.py", SETTINGS)
        mount_site(project)
        append(folder / "urls.py", URLS)
        orbit = project.start("orbit")
        stack.callback(orbit.process.wait)
        stack.callback(orbit.process.terminate)
        orbit.wait_until_ready()
        web = project.web(no_proxy="127.0.0.1")
        url = f"http://127.0.0.1:{web('server.server_port')}"
        yield SimpleNamespace(url=url, web=web, output=orbit.output)


@pytest.fixture
def visit(browser, shop):
    """Opens an address as a new user with these permissions."""
    with ExitStack() as stack:

        def start(address, *permissions):
            page = stack.enter_context(browser.new_context(base_url=shop.url)).new_page()
            page.set_default_timeout(SECONDS * 1000)
            user = f"{secrets.token_hex(3)}@example.com"
            shop.web(f"grant({user!r}, {permissions})")
            page.goto(f"/admin/login/?next={address}")
            page.fill("[name=username]", user)
            page.fill("[name=password]", PASSWORD)
            with page.expect_navigation():
                page.click("[type=submit]")
            return page

        yield start


def upload(page, rows):
    file = {"name": "orders.csv", "mimeType": "text/csv", "buffer": f"email,total\n{rows}".encode()}
    page.get_by_label("CSV file").set_input_files(file)
    page.get_by_role("button", name="Import").click()


def wait_for_mail(shop, subject):
    eventually(lambda: f"Subject: {subject}" in shop.output(), SECONDS, describe=shop.output)


def test_an_import_ends_with_a_mail_and_only_its_owner_sees_it(shop, visit):
    page = visit("/imports/")

    upload(page, "fast,1\n" * 101)

    page.wait_for_selector("text=The file was imported.")
    assert "2 of 2 parts" in page.inner_text("body")
    wait_for_mail(shop, "Your import has ended")
    assert shop.web(f"{ORDERS}.filter(total=1).count()") == 101
    assert [visit("/").request.get(address).status for address in (page.url, "/imports/missing/")] == [404, 404]


def test_a_user_goes_back_and_uploads_the_corrected_file(shop, visit, picture):
    page = visit("/imports/")
    upload(page, "fast,4\nfast,four\n")
    page.wait_for_selector("text=Nothing was imported. Row 3, column total: Enter a whole number.")
    picture(page, "recipe-import-bad-row")

    page.go_back()
    upload(page, "fast,4\nfast,4\n")

    page.wait_for_selector("text=The file was imported.")
    assert shop.web(f"{ORDERS}.filter(total=4).count()") == 2
    picture(page, "recipe-import-done")


@pytest.mark.smoke
def test_the_cancel_button_stops_running_and_waiting_parts(shop, visit, picture):
    page = visit("/imports/")
    upload(page, "fast,2\n" * 100 + "slow,2\n" * 3_900)
    page.wait_for_selector("progress[value='1'][max='40']")
    picture(page, "recipe-import")

    page.get_by_role("button", name="Cancel").click()

    page.wait_for_selector("text=Canceled")
    wait_for_mail(shop, "Your import was canceled")
    assert shop.web(f"{ORDERS}.filter(total=2).count()") == 100


def test_the_page_follows_a_replayed_import(shop, visit):
    page = visit("/imports/")
    upload(page, "fast,3\n" * 100 + "broken,3\n")
    page.wait_for_selector("text=Failed")
    shop.web(f"{ORDERS}.create(email='repaired', total=0).pk")

    client = f"{SHOP}.import_orders.get_backend().client"
    for name in ("import_part", "import_orders"):
        failed = shop.web(f"next({client}.list_tasks(dead=True, handler='shop.tasks.{name}')).task_id")
        replay = shop.web(f"{client}.replay_task({name!r}, {failed!r}).task_id")
        shop.web(f"{SHOP}.{name}.get_result({replay!r}).wait({SECONDS}).id")

    page.reload()
    assert page.locator("p").all_inner_texts() == ["2 of 2 parts imported", "The file was imported."]


def test_users_see_only_their_own_jobs(visit):
    page = visit("/")

    with page.expect_navigation():
        page.get_by_role("button", name="Export").click()

    assert page.locator("li").inner_text().startswith("export,")
    eventually(lambda: page.reload() and "Successful" in page.inner_text("li"), SECONDS)
    assert visit("/jobs/").inner_text("li") == "You have no jobs."


def test_an_operator_finds_the_tasks_of_one_order(shop, visit, picture):
    # A short number would also match the prefix of some random key.
    page = visit("/orbit/admin/tasks_app/task/", "view_orbit", "operate_orbit")
    for call in ("pack.enqueue(471122)", "pack.enqueue(order_id=471122)", "pack.enqueue(1471122)"):
        shop.web(f"{SHOP}.{call}.wait({SECONDS}).id")
    shop.web(f"{SHOP}.export.using(tags='order:471122').enqueue([]).wait({SECONDS}).id")
    rows = page.locator("#result_list .orbit-call")

    for words, count in (("order:471122", 3), ("471122", 2), ("order_id=471122", 1)):
        page.fill("#searchbar", words)
        with page.expect_navigation():
            page.press("#searchbar", "Enter")
        assert rows.count() == count, words

    page.goto("/orbit/admin/tasks_app/task/?q=customer_id%3D471122")
    picture(page, "recipe-positional")
    with page.expect_navigation():
        page.get_by_role("link", name="Search for “471122”").click()
    assert rows.count() == 2

    with page.expect_navigation():
        page.get_by_role("link", name="order:471122", exact=True).first.click()
    assert rows.all_inner_texts() == ["shop.tasks.export", "shop.tasks.pack", "shop.tasks.pack"]
    picture(page, "recipe-order")
