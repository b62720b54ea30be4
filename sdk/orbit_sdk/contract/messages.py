"""Error messages that the server and the SDK both give."""

# A deleted task leaves nothing behind by which its ID could be told from one that never existed.
NO_SUCH_TASK = "no such task; it may have been deleted after its retention period"
