"""The lifecycle of a task, from acceptance to its final state. Each operation has its own module.

A task passes through `submission`, `claims` and `attempts`. `sweeps` acts when its deadlines pass, and `workflows`
keeps its progress between attempts. The modules beside these packages read, cancel, replay and reconcile tasks.

Most operations lock their tasks, record the changes in a `Ledger` (`transitions.py`), and write them with one `flush`.
A function whose name ends in `_in` runs in a transaction that its caller has opened.
`crash_points.point` marks a place at which tests can pause or kill the process. It does nothing in production.
"""
