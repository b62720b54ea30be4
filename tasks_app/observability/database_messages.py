"""Decides what the log may say about a database error.

Servers quote statements and rows in their messages, and those contain payloads. A message is therefore logged only if
its code says that it is about the server, the connection or the schema. No driver repeats a password.
"""

from typing import Final

from tasks_app.contract.driver_errors import code_of

WITHHELD: Final = "the message may quote data, so it is not logged"

_DRIVERS: Final = ("psycopg", "MySQLdb", "sqlite3")
# The beginnings of the codes whose messages may be logged: PostgreSQL's SQLSTATEs, and SQLite's error names.
_SAFE_PREFIXES: Final = (
    *("08", "28", "3D"),  # connection, login, unknown database
    *("25", "40", "55"),  # read-only, conflicts, locks
    *("53", "54", "57", "58", "XX001", "XX002"),  # resources, limits, shutdown, I/O, corruption
    *("3F", "42501", "42703", "42P01"),  # unknown schema, privileges, unknown column or table
    "SQLITE_",  # SQLite binds values separately, so a quoted statement contains none.
)
# The error numbers of MySQL and MariaDB whose messages may be logged.
_SAFE_NUMBERS: Final = frozenset(
    {
        *range(2000, 2100),  # the client library
        *(1043, 1047, 1053, 1152, 1153, 1184, 1317, 1927, 1969, 3024, 3032, 4031),  # shutdown, aborted, timed out
        *(1044, 1045, 1049, 1130, 1142, 1143, 1227, 1698, 1820, 1862, 3118, 4151),  # login, privileges
        *(1040, 1129, 1135, 1203, 1226),  # too many connections
        *(3, 1021, 1026, 1030, 1037, 1041, 1114, 1197),  # disk, memory
        *(1015, 1036, 1290, 1665, 1792, 1836, 1874, 1881, 3989),  # read-only
        *(1020, 1180, 1181, 1205, 1213, 1412, 3100, 3101),  # conflicts, locks
        *(1054, 1146),  # unknown column or table
    }
)


def error_fields(error: BaseException) -> dict[str, int | str]:
    return {"error": type(error).__name__, "code": code_of(error) or 0, "detail": safe_message(error)}


def safe_message(error: BaseException) -> str:
    return without_data(str(error), error).strip()


def without_data(text: str, error: BaseException) -> str:
    """Replaces each driver's message in a text about `error`, such as its traceback, with the part that is safe.

    It searches the whole text, because Django's wrapping exception repeats the message.
    """
    # One message may contain another, so the longest is replaced first.
    longest_first = sorted(_with_causes(error), key=lambda cause: len(str(cause)), reverse=True)
    for cause in longest_first:
        is_from_driver = type(cause).__module__.startswith(_DRIVERS)
        message = str(cause).strip()
        if is_from_driver and message:
            text = text.replace(message, _safe_part(cause))
    return text


def _with_causes(error: BaseException) -> list[BaseException]:
    chain = [error]
    for link in chain:  # The loop also visits what it appends.
        reached = {link.__cause__ or link, link.__context__ or link}
        chain += reached.difference(chain)
    return chain


def _safe_part(error: BaseException) -> str:
    code = code_of(error)
    diagnostics = getattr(error, "diag", None)
    if not code:  # The error comes from the driver itself, and not from the server.
        return str(error).strip() if _is_about_connection(error) else WITHHELD
    is_safe_code = code in _SAFE_NUMBERS or (isinstance(code, str) and code.startswith(_SAFE_PREFIXES))
    if is_safe_code:
        # PostgreSQL's full message adds details, which quote data, so only its first part is logged.
        return str(error if diagnostics is None else diagnostics.message_primary)
    constraint = getattr(diagnostics, "constraint_name", None)
    of_constraint = f" of {constraint}" if constraint else ""
    return f"error {code}{of_constraint}: {WITHHELD}"


def _is_about_connection(error: BaseException) -> bool:
    # SQLite's driver also raises OperationalError for a value that it cannot decode, and quotes the value.
    if type(error).__module__ == "sqlite3":
        return False
    class_names = {base.__name__ for base in type(error).__mro__}
    return "OperationalError" in class_names or "InterfaceError" in class_names
