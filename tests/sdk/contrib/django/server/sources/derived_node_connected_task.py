# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from django.db import connection


@task
def connected(number):
    connection.ensure_connection()
    Path(f"{number}.started").touch()
    while not Path("finish").exists():
        time.sleep(0.05)
    return number
