"""Keeps the steps, waits, signals and children of a task, and cancels trees of tasks.

A *once-only* step must not run twice, and is recognized by its `begun_at`. A task's *records* are its rows of
`orbit_step`, which also store its signals and waits. A starting attempt receives them in *pages*, or else all in one
WebSocket *frame*. A *gather* submits children and waits for them, and a *part* is a record that lists some of those
children. A replay *continues* its original, and inherits its records and children, unless it *starts over*.

The *roots* of a cancel are the tasks that its caller names. A *blocker* is a task whose end would let another start. A
large cancel makes two *passes*, and leaves the blockers to the second. A task that several calls share is canceled only
when all those calls are *withdrawn*, and is *wanted* until then.

The core enters here:

    accept      `new_children.admit`
    start       `step_reads.StartingSteps`
    finish      `waits.suspend`, and `steps.open_step_as_details` for an error
    sweep       `waits.held_back_since`
    reconcile   `step_decisions.require_open_step` and `resolve_open_step`
"""
