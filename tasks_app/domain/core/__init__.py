"""The path of a plain task, from acceptance to reconciliation. docs/internals/architecture.md has a map.

A task passes through `submission`, `claims` and `attempts`. `sweeps` acts when its deadlines pass, and `reconciliation`
records a decision about an outcome that is unknown.

Most operations lock their tasks (`records`), collect the changes in a `Ledger`, and write them with `flush`. A function
whose name ends in `_in` runs in a transaction that its caller has opened.

Each feature's docstring lists the entry points that the core uses, and `.importlinter` allows no other module.

- A *budget* is the number of starts that a rate limit still allows.
- The *recovery* follows the restore of a backup, and *marks* each task that may have run since with `restored_at`.
  It also raises the task's fencing token to that time.
- A *starter* is a worker session for which tasks are started.
- `Grants` are the limits and credentials that a transaction has read already, for its claim to reuse.
"""
