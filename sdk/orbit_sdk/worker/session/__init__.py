"""The worker protocol as a state machine without I/O. Start with `protocol.py`."""
