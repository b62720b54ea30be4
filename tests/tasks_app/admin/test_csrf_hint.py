"""A CSRF failure behind a proxy that the node does not trust names the setting in the log."""

import pytest
from django.test import Client
from structlog.testing import capture_logs


@pytest.mark.parametrize(
    ("origin", "secure", "is_explained"),
    [("https://testserver", False, True), ("https://testserver", True, False), ("https://other.example", False, False)],
)
def test_only_a_wrong_scheme_is_blamed_on_the_proxy(database, origin, secure, is_explained):
    with capture_logs() as logs:
        response = Client(enforce_csrf_checks=True).post("/admin/login/", headers={"Origin": origin}, secure=secure)

    assert response.status_code == 403
    assert any("ORBIT_TRUSTED_PROXIES" in entry["event"] for entry in logs) == is_explained
