"""Computes how many connections a process can hold within its file descriptor limit.

A process with no free descriptors cannot connect to its database, so some are reserved. If the limit is lower than the
listeners need in total, each listener gets a proportional share.
"""

import resource

DESCRIPTORS_RESERVED = 256  # for databases, logs, listening sockets: never given to connections
SHARE_MIN = 16  # A listening socket gets at least this many connections.


def connections_allowed(wanted: int, *, others: int = 0) -> int:
    """Returns `wanted`, or this listener's share if that is less. `others` is what the other listeners need.

    First raises the process's soft limit, up to the hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + others + DESCRIPTORS_RESERVED
    if soft != resource.RLIM_INFINITY and soft < needed:
        soft = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    return max(SHARE_MIN, wanted * (soft - DESCRIPTORS_RESERVED) // (wanted + others))
