"""Changes the states of tasks. `transitions.py` has the `Ledger`, which every operation writes through.

A *flush* writes what the ledger has collected. A task is *leased* while it is RESERVED or RUNNING, and both states
count as running for the limits.
"""
