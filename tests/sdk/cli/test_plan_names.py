"""The `orbit plan` commands take a plan's name in place of its ID."""

from tests.sdk.fake_api import OTHER, TASK, plan_object


def test_a_plan_is_found_by_its_exact_name(api, orbit):
    api.page(plan_object(plan_id=TASK, name="shop.tick"), cursor="next")
    api.page(plan_object(name="shop.Tick"))
    api.success({"plan": plan_object(name="shop.Tick", paused=True)})

    assert orbit("plan pause shop.Tick").code == 0

    assert api.seen[-1].path == f"/v1/plans/{OTHER}:pause"


def test_an_unknown_name_is_explained(api, orbit):
    api.page(plan_object())

    done = orbit("plan pause nightly-report")

    assert done.code == 2 and "no plan named 'nightly-report'" in done.err
