"""The tenant that the commands are tried on."""

import pytest

from tests.tasks_app.factories import Tenant, make_tenant


@pytest.fixture
def tenant(db: None) -> Tenant:
    return make_tenant(application="shop")
