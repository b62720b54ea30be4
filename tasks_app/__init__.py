"""The Django app for tasks: their tables, rules and operations, the HTTP API and the admin pages.

These terms add to those of docs/internals/architecture.md:

- An *application* is a tenant, and a *namespace* is a set of its queues. A namespace's *policy* is STRICT, under which
  the highest priority runs first, or AGED, under which a priority is only a head start.
- A *handler* is a task's function, with a name and a version.
- A *plan* is a schedule, and a *firing* is one of its runs.
- An object's *revision* rises when it changes, so that a request based on an outdated read can be refused.
- A *replay* is a new task that repeats an ended one. A *dead letter* is a failed task that has been neither replayed
  nor dismissed.
- An *open* step must not run twice, and has begun without a known outcome.
- A *signal* is a named message to a task. To *snooze* is to run again later without using a retry.
- A *flow* is the task that stands for a chain, a group or a chord. Its children are always canceled with it.
- The tasks of a *sequence* run in order. Those with one *fairness key* get one share of their queue's slots. Those with
  one *resource key* each need one of its *permits* to run.
- A *standing cancel* is a stored filter that cancels the matching tasks as they arrive from outboxes.
- The *feed* lists a namespace's events by their *position*, which each gets some time after its commit.
- *Retention* deletes, or *prunes*, old rows.
- A *seek* is a range of an index, which a query reads without passing other rows.
"""
