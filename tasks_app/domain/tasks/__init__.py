"""The lifecycle of a task, from acceptance to its final state. Each operation has its own module.

A task passes through `submission`, `claims` and `attempts`. `sweeps` acts when its deadlines pass, and `workflows`
keeps its progress between attempts. `queries` reads tasks, `controls` cancels and replays them, and `unknown` resolves
those whose outcome is unknown. docs/internals/architecture.md has a map.

Most operations lock their tasks (`records`), collect the changes in a `Ledger` (`ledger`), and write them with `flush`.
A function whose name ends in `_in` runs in a transaction that its caller has opened.
`crash_points.point` marks a place at which tests can pause or kill the process. It does nothing in production.
"""
