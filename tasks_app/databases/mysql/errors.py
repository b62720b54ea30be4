"""Classifies error numbers by what they mean for the transaction and the connection.

An error that is not listed rolls the transaction back and is raised. That is deliberate where a retry would fail again
or would overrule an operator: access denied (1044, 1045, 1142), disk full (1021, 1114), packet too large (1153, 2020)
and KILL QUERY (1317).
"""

import re
from typing import Final

from tasks_app.databases.backend import Errors

NO_SUCH_TABLE: Final = 1146

# Roll back and retry: deadlock or cluster conflict, lock wait time-out, record changed, conflict in a MySQL group,
# table rebuilt by a migration.
ROLLED_BACK_CODES: Final = frozenset({1213, 1205, 1020, 3101, 1412})

_DISCONNECTED_CODES: Final = frozenset(
    {
        *(2001, 2002, 2003, 2004, 2005, 2012, 1043),  # no socket, no route, unknown host, failed handshake
        *(2006, 2013, 2055),  # gone away, lost during a statement
        2026,  # any failure of TLS, which includes a connection that was closed or reset
        *(2000, 2008, 2027),  # the client library gave up in the middle of a response
        *(5013, 5014, 5015, 5026),  # read and write errors of MariaDB Connector/C
        *range(1154, 1162),  # read and write errors of the server
        *(1053, 1077, 1079, 1080, 3032),  # shutting down, offline mode
        *(1152, 1184, 1927, 1928, 3169, 4031),  # aborted, killed, idle for too long
        *(1040, 1129, 1135, 1203, 1226),  # too many connections, host blocked, no thread, a limit of the account
    }
)

# The server responds but refuses writes. Only a new connection recovers: the address may lead to another server by
# now, and a session keeps the settings that the server had when it was opened.
WRITES_REFUSED_CODES: Final = frozenset(
    {
        *(1290, 1836),  # read_only, super_read_only
        1792,  # transaction_read_only, as on the former writer of an Aurora cluster
        *(1015, 1036, 1874, 1881),  # innodb_read_only, innodb_force_recovery
        3989,  # ALTER DATABASE ... READ ONLY
        1665,  # binlog_format=STATEMENT
        *(1047, 1181),  # a Galera server that is cut off from its cluster
        *(3100, 3781, 3782, 3796, 3797, 3798, 3799),  # a member that is joining or leaving a MySQL group
    }
)

# The connection is not used again. Before COMMIT, nothing took effect; in response to COMMIT, the outcome is unknown.
LOST_CODES: Final = _DISCONNECTED_CODES | WRITES_REFUSED_CODES

# The pattern is anchored, because the servers quote the duplicate value before the constraint's name, and that value
# could imitate one. Each session sets lc_messages, so the messages are English.
_VIOLATED_CONSTRAINT = re.compile(
    r"for key '(?:\w+\.)?(\w+)'$"  # 1062, with the table's name on MySQL
    r"|^CONSTRAINT `(\w+)` failed"  # 4025, MariaDB
    r"|^Check constraint '(\w+)' is violated"  # 3819, MySQL
)


class MySQLErrors(Errors):
    rolled_back_codes = ROLLED_BACK_CODES
    writes_refused_codes = WRITES_REFUSED_CODES

    def code(self, error: Exception) -> int | None:
        return error.args[0] if error.args and isinstance(error.args[0], int) else None

    def is_busy(self, error: Exception) -> bool:
        return False

    def is_lost(self, error: Exception) -> bool:
        return self.code(error) in LOST_CODES

    def constraint(self, error: Exception) -> str | None:
        if not self.code(error):
            return None
        match = _VIOLATED_CONSTRAINT.search(str(error.args[-1]))
        if match is None:
            return None
        return match[match.lastindex or 0]
