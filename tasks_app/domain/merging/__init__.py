"""Merges the calls that share a unique key or a debounce key into one task (docs/internals/decisions/keys.md).

A unique key allows one unfinished task, which *holds* it. Later submissions *join* that task: they get its ID in their
*receipt*, and add no task. A debounced call instead replaces the waiting task. A *merge* is the set of calls whose work
one task does.

A task is *stopping* while it runs although it was canceled. A key's row names its *newest* task. A second row can
name a *borrower*: another task with that key that may still run.

The core enters here:

    accept   `merges.Merges` and `unique_keys.new_task_id`
    claim    `earlier_runs.must_wait`
    sweep    `stopping_tasks.postponements`
"""
