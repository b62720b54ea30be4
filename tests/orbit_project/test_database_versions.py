"""A database server that is too old is refused with a message, whether Django or Orbit sets the minimum."""

import django
import pytest

from tests.support.mariadb import start_private_mariadb
from tests.support.server import manage


@pytest.mark.mariadb_only("a MariaDB server can report another version")
@pytest.mark.database
def test_a_server_that_django_does_not_support_is_refused_without_a_traceback():
    with start_private_mariadb(scratch=True, options=("--version=10.4.0-MariaDB",)) as server:
        refusals = [manage(server.url, command, check=False) for command in ("migrate", "orbit_serve")]

    for refused in refusals:
        assert refused.returncode == 1
        assert f"Django {django.get_version()} does not support this database: MariaDB 10." in refused.stderr
        assert "(found 10.4.0)" in refused.stderr
        assert "Traceback" not in refused.stderr
