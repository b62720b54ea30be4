"""Computes how many connections a process can hold with its file descriptors.

A process that has none left cannot open its database either. So connections never take the reserve, and where the
system allows fewer than all listeners want, each listener gets a proportional share.
"""

import resource

DESCRIPTORS_RESERVED = 256  # for databases, logs, listening sockets: never given to connections
SHARE_MIN = 16


def connections_allowed(wanted: int, *, beside: int = 0) -> int:
    """As many connections as `wanted`, or this listener's share; `beside` is what the other listeners want.

    The soft limit of the process is raised first, up to the hard one.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + beside + DESCRIPTORS_RESERVED
    if soft != resource.RLIM_INFINITY and soft < needed:
        soft = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    return max(SHARE_MIN, wanted * (soft - DESCRIPTORS_RESERVED) // (wanted + beside))
