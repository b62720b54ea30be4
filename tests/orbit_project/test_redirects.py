"""Addresses that people type lead to the admin site."""

import pytest


@pytest.mark.parametrize("path", ["/", "/admin"])
def test_a_short_address_redirects_to_the_admin_site(client, path):
    response = client.get(path)

    assert (response.status_code, response["Location"]) == (302, "/admin/")
