"""Actions on one task or on many: submit, cancel, replay, resolve and dismiss."""
