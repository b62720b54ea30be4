"""The lifecycle app: submits downloads to an upstream service at most once, and tracks them on storage nodes.

These terms are used throughout the package:

    gid           the integer that identifies a download
    upstream      the external service that a download is submitted to
    storage node  a machine that downloads and keeps the files; an "Orbit node" is a server
    intent        an `OperationIntent`, the authoritative record of a gid
    row           a `LifecycleTask`, the download as callers see it; it is unrelated to the tasks of `tasks_app`
    generation    one life of a gid, from its creation to its deletion, identified by an operation id
    tombstone     an intent in the state DELETED, which has no row
    release       the removal of a generation that certainly did not reach the upstream
    metering      counting a submission toward its requester's weekly usage
    adoption      the creation of an intent for a row that predates intents
    legacy        a storage node that uses the old protocol, whose messages have no operation id, or an intent whose
                  reports may therefore lack one
"""
