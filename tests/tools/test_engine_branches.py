"""`make check` keeps the differences between database engines in their packages."""

from pathlib import Path

from tools.engine_branches import branches


def test_a_branch_is_reported_only_outside_the_engines_packages(tmp_path: Path):
    for name in ("workers_app/locks.py", "tasks_app/databases/mysql/locks.py"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text('label = connection.vendor\nlock = "FOR UPDATE" if label == "mysql" else ""\n')

    assert list(branches(tmp_path)) == ["workers_app/locks.py:2"]
