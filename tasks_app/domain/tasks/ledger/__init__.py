"""Changes the states of tasks. `transitions.py` has the `Ledger`, which every operation writes through."""
