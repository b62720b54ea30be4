"""The lifecycle app: submits downloads to an upstream service at most once, and tracks them on storage nodes.

It has these terms of its own:

    gid           the integer that identifies a download, which the node protocol calls a gallery
    upstream      the external service that a download is submitted to
    storage node  a machine that downloads and keeps the files; an "Orbit node" is a server
    command       an order to a storage node to download or delete a gid
    report        a storage node's message about its downloads, with one *entry* for each
    revision      a number that rises with each report, by which a late one is recognized
    intent        an `OperationIntent`, the authoritative record of a gid; the API calls it an operation
    row           a `LifecycleTask` (`task` in the code), the download as callers see it
    generation    one life of a gid, from its creation to its deletion, identified by an operation id
    certain       known to have been accepted by the upstream
    evidence      the facts from which an operator *reconciles* an intent, that is, decides its outcome
    tombstone     an intent in the state DELETED, which has no row
    release       the removal of a generation that certainly did not reach the upstream
    metering      counting a certain submission toward its requester's weekly usage
    owner         the process that makes an intent's call to the upstream; its *incarnation* is an id of that one run
    recovery      the sweep that resolves the intents whose owner has died
    imported      inserted directly into the database, as a row without an intent; *adoption* creates the intent
    legacy        a storage node that uses the old protocol, whose messages have no operation id, or an intent whose
                  reports may therefore lack one
"""
