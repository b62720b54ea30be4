"""Records what a worker does with a reserved task. Start with `attempts.py`."""
