"""The cases of `--growth-from`: calls whose work must not grow with the history. Each module here has some.

A module's `cases()` yields them, and prepares the database between the yields, where nothing is counted. It runs in a
process of its own, once for each database, and must be repeatable. The process has the server's settings, unless the
module's name begins with `project_`. It then has those of `bench.admin_pages.project_settings`.
"""

from collections.abc import Callable
from typing import NamedTuple


class Case(NamedTuple):
    """`run` does the work that is counted. It returns a short answer, which must be the same for both databases."""

    name: str
    run: Callable[[], object]
