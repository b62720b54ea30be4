"""Tells people about unknown outcomes, dead letters and stalled queues.

A *problem* is something to alert about, and consists of *items*, such as tasks. An *incident* is a group of tasks that
became UNKNOWN for the same cause. A *channel* is the row for one kind of problem, one namespace and one destination. A
sender *claims* an alert on it so that no other sends it too, sends it, and *confirms* it.
"""
