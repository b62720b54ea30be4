"""The `--queue` option of `manage.py orbit`, with a queue that the project does not declare."""

import pytest
from django.test import override_settings

from orbit_sdk import ConfigError, OrbitClient
from orbit_sdk.contrib.django.worker.serving import ProjectService
from tests.sdk.fake_api import FakeApi
from tests.support.sdk.backend import settings_of


def test_a_denied_lookup_is_not_reported_as_a_missing_queue(api: FakeApi, client: OrbitClient) -> None:
    api.failure(403, "PERMISSION_DENIED")
    with override_settings(TASKS=settings_of(CLIENT=client)):
        service = ProjectService("default", pytest.fail)

        with service.client, pytest.raises(ConfigError, match=r"^--queue: 'later' cannot be looked up.* queues:read"):
            service.create_worker(["later"])
