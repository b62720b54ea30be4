"""Runs every consistency check on the test database."""

from tasks_app.domain.upkeep import checks


def assert_sound() -> None:
    assert [finding for name in checks.names() for finding in checks.run_check(name)] == []
