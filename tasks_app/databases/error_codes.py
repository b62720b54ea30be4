"""Classifies the server's error numbers by what they mean for the transaction and the connection."""

from typing import Final

# Roll back and retry: deadlock or cluster conflict, lock wait time-out, record changed, conflict in a MySQL group.
ROLLED_BACK_CODES: Final = frozenset({1213, 1205, 1020, 3101})

# The connection is unusable. If that shows before COMMIT, nothing took effect.
LOST_CODES: Final = frozenset(
    {
        # no connection, gone away, lost, reset, shutting down, killed, idle for too long, too many connections
        *(2002, 2003, 2006, 2013, 2055, 2027, 1053, 1927, 1928, 4031, 1040, 1129),
        # The server answers but refuses writes: cut off from its cluster, a replica now, read-only. The address may
        # lead to another one by now, which only a new connection finds out.
        *(1047, 1290, 1836),
    }
)
