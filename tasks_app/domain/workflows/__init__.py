"""Keeps the steps, waits, signals and children of a task, and cancels trees of tasks.

A *step* is a named part of a task that later attempts do not repeat. A *once-only* step must not run twice, and is
recognized by its `begun_at`. A task's *records* are its rows of `orbit_step`, which also store its signals and waits. A
*gather* submits children and waits for them, and a *part* is a record that lists some of those children. A *flow* is a
chain, a group or a chord.

The *roots* of a cancel are the tasks that its caller names. A *blocker* is a task whose end would let another start.
"""
