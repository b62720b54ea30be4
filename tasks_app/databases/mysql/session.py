"""Session variables that protect every MySQL or MariaDB connection from the server's defaults and `init_connect`.

None of them needs a privilege.
"""

from typing import Final

_NO_LIMIT: Final = 2**64 - 1  # DEFAULT would mean the server's global value

_COMMON: Final = (
    "lc_messages = 'en_US'",  # only the text of an error names the violated constraint
    # With a global autocommit=0, MySQL wrongly reports autocommit as on until the session changes it. The backend
    # relies on that report, so without this assignment, statements outside a transaction would never be committed.
    "autocommit = 1",
    "default_storage_engine = InnoDB",
    "completion_type = 'NO_CHAIN'",  # otherwise COMMIT opens a transaction or disconnects
    "unique_checks = 1",
    "foreign_key_checks = 1",
    "sql_auto_is_null = 0",
    "sql_safe_updates = 0",
    f"sql_select_limit = {_NO_LIMIT}",
    f"max_join_size = {_NO_LIMIT}",
    "sql_big_selects = 1",
    "max_sort_length = 1024",
    "div_precision_increment = 4",
)
# Orbit has its own time limits (`time_limits`). Shorter ones would interrupt lock waits and migrations.
_MARIADB: Final = (
    "check_constraint_checks = 1",
    "max_statement_time = 0",
    "idle_readonly_transaction_timeout = 0",
    "idle_write_transaction_timeout = 0",
)
_MYSQL: Final = ("max_execution_time = 0",)

# For a SET statement. Only MariaDB executes the text in `/*M! … */`, and only MySQL that in `/*!80000 … */`.
ASSIGNMENTS: Final = f"{', '.join(_COMMON)} /*M! , {', '.join(_MARIADB)} */ /*!80000 , {', '.join(_MYSQL)} */"
