"""Shares a process's file descriptors among its listeners, and reserves some for its database connections."""

import resource

DESCRIPTORS_RESERVED = 256  # for databases, logs, listening sockets: never given to connections
SHARE_MIN = 16


def connections_allowed(wanted: int, *, others: int = 0) -> int:
    """Raises the soft limit, and returns this listener's share. `others` is what the other listeners need."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + others + DESCRIPTORS_RESERVED
    if soft != resource.RLIM_INFINITY and soft < needed:
        soft = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    return max(SHARE_MIN, wanted * (soft - DESCRIPTORS_RESERVED) // (wanted + others))
