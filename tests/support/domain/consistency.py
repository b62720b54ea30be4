"""Runs every consistency check on the test database."""

from tasks_app.domain.upkeep import checks, row_checks

row_checks.register_checks()  # Otherwise only a process that has loaded the command would run them.


def assert_sound() -> None:
    assert [finding for name in checks.names() for finding in checks.run_check(name)] == []
