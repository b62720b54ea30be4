"""Runs `examples/recipes/imports`. `tests/system/browser/test_recipes.py` covers its page, cancel and replay."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]
HEADER = b"email,total\n"
IMPORTED = "The file was imported."


class User:
    def __init__(self, shop, name):
        self.shop, self.name = shop, name
        self._cookies = shop.web(f"log_in({name!r})")

    def request(self, method, url, **options):
        with requests.Session() as session:
            session.trust_env = False
            return session.request(method, url, cookies=self._cookies, timeout=SECONDS, **options)

    def open_form(self):
        return re.search(r'name="form_id" value="(.+)"', self.request("GET", f"{self.shop.url}/imports/").text)[1]

    def upload(self, content, form_id=None):
        """Return the address of the import's page."""
        form = {"form_id": form_id or self.open_form()}
        response = self.request("POST", f"{self.shop.url}/imports/", data=form, files={"file": content})
        assert response.status_code == 200, response.text
        return response.url

    def final_page(self, url):
        def read():
            page = self.request("GET", url).text
            return "Import another file" in page and page

        return self.shop.wait_until(read)

    def reports(self):
        def read():
            return [mail.get_content().strip() for mail in self.shop.mails() if mail["To"].startswith(f"{self.name}@")]

        return self.shop.wait_until(read)


@pytest.fixture(scope="module")
def shop(start_recipe):
    models = {"shop/models.py": program_source(__file__, "imports_models")}
    after = {"shop/order_files.py": "PART_ROWS = 2", "settings.py": program_source(__file__, "imports_settings")}
    return start_recipe("imports", before=models, after=after)


def orders(shop, domain):
    query = f"SELECT email, total FROM public.shop_order WHERE email LIKE '%@{domain}' ORDER BY total"
    return shop.project.rows(query)


def test_a_double_click_and_a_deploy_import_each_row_once(shop):
    user = User(shop, "ada")
    rows = [(f"{number}@held.example", number) for number in range(60)]
    content = HEADER + "".join(f"{email},{total}\n" for email, total in rows).encode()
    form_id = user.open_form()

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(user.upload, [content] * 2, [form_id] * 2)
    shop.wait_until((shop.folder / "holding").exists)
    shop.instance.process.terminate()
    shop.wait_until(lambda: "draining" in shop.instance.output())
    (shop.folder / "released").touch()
    shop.instance.process.wait(SECONDS)
    assert 0 < len(orders(shop, "held.example")) < len(rows)
    (upload,) = (path for path in shop.folder.glob("media/imports/*") if path.read_bytes() == content)
    upload.unlink()  # The remaining parts do not read it.
    shop.instance = shop.start_instance()

    assert first == second
    assert "30 of 30 parts" in user.final_page(first)
    assert user.upload(content, form_id) == first
    assert orders(shop, "held.example") == rows
    assert user.reports() == [IMPORTED]
    assert [User(shop, "bob").request(method, first).status_code for method in ("GET", "POST")] == [404, 404]


def test_a_spreadsheets_file_is_read_correctly(shop):
    user = User(shop, "cy")
    content = (
        '\ufefftotal,note,email\r\n1,"two\r\nlines, one cell",a@sheet.example\r\n\r\n,,\r\n'
        '2,"a ""quote""\nat the end of a part",b@sheet.example\r\n3,café,c@sheet.example'
    )

    page = user.final_page(user.upload(content.encode()))

    assert IMPORTED in page
    assert orders(shop, "sheet.example") == [("a@sheet.example", 1), ("b@sheet.example", 2), ("c@sheet.example", 3)]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("capitals", "Email,Total\n{},7\n"),
        ("spaces", 'email , "total"\n{}, 7\n'),
        ("semicolons", '\ufeff\r\n"Email";"Total";"Name, first"\r\n{};7;Lee, Ada\r\n'),
        ("tabs", "email\ttotal\n{}\t7\n"),
    ],
)
def test_a_file_as_people_type_it_gives_the_same_result(shop, name, content):
    user = User(shop, name)

    page = user.final_page(user.upload(content.format(f"a@{name}.example").encode()))

    assert IMPORTED in page
    assert orders(shop, f"{name}.example") == [(f"a@{name}.example", 7)]


def test_a_bad_file_imports_nothing_and_the_user_learns_why(shop, subtests):
    good_rows = b'email,total,note\na@bad.example,1,"two\nlines"\n\nb@bad.example,2,\nc@bad.example,3,\n'
    files = {
        "Row 6, column total: Enter a whole number.": good_rows + b"d@bad.example,four,\n",
        "Row 6, column email: This field is required.": good_rows + b",4,\n",
        "Row 6 must have 3 cells, but has 4.": good_rows + b"d@bad.example,1,234,\n",
        "Row 6 must have 3 cells, but has 1.": good_rows + b"d@bad.example\n",
        "Row 6 is not valid CSV: unexpected end of data.": good_rows + b'd@bad.example,4,"open\ne@bad.example,5,\n',
        "Save the file as CSV with the encoding UTF-8.": good_rows + "d@bad.example,4,café\n".encode("cp1252"),
        "The file has no rows below the first.": HEADER,
        "The first row must name the column total once.": b"email\na@bad.example\n",
        "The first row must name the column email once. Separate": b"email|total\na@bad.example|1\n",
        "Row 2, column total: Remove the thousands separator.": b"email;total\na@bad.example;1.000\n",
        "The first row must name the column email once.": b"\n",
    }
    users = [User(shop, f"user{number}") for number in range(len(files))]

    urls = [user.upload(content) for user, content in zip(users, files.values(), strict=True)]

    for problem, user, url in zip(files, users, urls, strict=True):
        with subtests.test(problem):
            assert f"Nothing was imported. {problem}" in user.final_page(url)
            (report,) = user.reports()
            assert problem in report
    assert orders(shop, "bad.example") == []


def test_a_corrected_file_in_the_same_form_is_imported(shop):
    user = User(shop, "di")
    form_id = user.open_form()
    user.final_page(user.upload(HEADER + b"a@fixed.example,one\n", form_id))

    page = user.final_page(user.upload(HEADER + b"a@fixed.example,1\n", form_id))

    assert IMPORTED in page
    assert orders(shop, "fixed.example") == [("a@fixed.example", 1)]


def test_a_row_that_repeats_a_unique_value_is_skipped_and_named(shop):
    user = User(shop, "ed")

    page = user.final_page(user.upload(HEADER + b"a@twice.example,1\na@twice.example,2\nb@twice.example,3\n"))

    assert "except for 1 of its rows.<br>Row 3, column email: Order with this Email already exists." in page
    assert orders(shop, "twice.example") == [("a@twice.example", 1), ("b@twice.example", 3)]
