"""The server's settings in the environments that container platforms create."""

import pytest

from orbit_project.config.configuration import ConfigurationError, load

DEBUG = {"ORBIT_DEBUG": "1"}
KUBERNETES = ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT_80_TCP", "PORT_80_TCP_ADDR", "PORT_53_UDP")
DOCKER = ("NAME", "ENV_LANG", "PORT_80_TCP_PROTO")


@pytest.mark.parametrize("service", ["ORBIT", "ORBIT_DB", "ORBIT_NODE"])
def test_service_links_are_not_settings(service):
    links = {f"{service}_{suffix}": "80" for suffix in KUBERNETES + DOCKER} | {f"{service}_PORT": "tcp://192.0.2.1:80"}

    assert load(DEBUG | links) == load(DEBUG)


@pytest.mark.parametrize("mistake", [{"ORBIT_PORT": "8080"}, {"ORBIT_PORT": "tcp://192.0.2.1:80", "ORBIT_LEASE": "5"}])
def test_a_mistake_is_not_taken_for_a_service_link(mistake):
    with pytest.raises(ConfigurationError, match=f"^{list(mistake)[-1]}: unknown setting"):
        load(DEBUG | mistake)


def test_instances_on_cloud_run_get_different_names():
    environ = DEBUG | {"K_SERVICE": "shop"}

    assert load(environ).node_id != load(environ).node_id
    assert load(environ | {"ORBIT_NODE_ID": "mine"}).node_id == "mine"
