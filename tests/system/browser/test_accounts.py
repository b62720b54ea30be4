"""The pages of users and groups, in a browser."""

import pytest
from django.contrib.auth.models import User

from tests.support.admin.accessibility import MENU, faults
from tests.system.browser.conftest import overflow

pytestmark = pytest.mark.slow


def test_a_group_is_added_from_the_form_of_a_user(log_in, picture):
    page = log_in("admin", "about:blank")
    User.objects.update(is_superuser=True)
    user = User.objects.get()
    page.goto(f"/admin/auth/user/{user.pk}/change/")

    page.get_by_role("button", name="More actions").press("Enter")
    page.wait_for_selector("#add_id_groups:focus")
    page.keyboard.press("Enter")
    frame = page.frame_locator("iframe")
    frame.get_by_label("Name").fill("support")
    picture(page, "add-group")
    frame.get_by_role("button", name="Save").click()
    page.wait_for_selector("#id_groups_to option:text-is('support')")
    with page.expect_navigation():
        page.click("button[name=_save]")

    assert sorted(user.groups.values_list("name", flat=True)) == ["admin", "support"]
    user.groups.get(name="support").delete()


@pytest.mark.parametrize(("language", "width"), [("en", "desktop"), ("zh-hans", "phone")])
def test_no_page_has_a_fault(log_in, picture, language: str, width: str):
    page = log_in("admin", "about:blank", language=language, width=width)
    User.objects.update(is_superuser=True)
    user = User.objects.get().pk
    found = {}
    for place in ("user", "user/add", *(f"user/{user}/{view}" for view in ("change", "history")), "group/add"):
        page.goto(f"/admin/auth/{place}/")
        picture(page, f"{place.replace('/', '-')}-{width}-{language}")
        assert overflow(page) <= 0, place
        found[place] = faults(page, MENU)
    assert {place: some for place, some in found.items() if some} == {}
