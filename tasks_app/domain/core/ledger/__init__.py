"""Changes the states of tasks. Every operation writes through the `Ledger`.

A *flush* writes what the ledger has collected. A task is *leased* while it is RESERVED or RUNNING, and both states
count as running for the limits. A *guarded* update matches a task only in the state and with the fencing token that
were read.
"""
