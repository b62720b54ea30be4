"""The building blocks of every cancel, which `controls` and `workflows` combine into operations."""
