"""Implements steps, waits, child tasks and reconcile functions.

Every attempt runs the task's code from its start. Orbit stores the task's progress as *records*: named JSON values that
it sends to the worker when an attempt starts. The *journal* reads and writes them, and `done` has their values by name.
An operation that must wait *suspends* the task: it raises `Suspended`, which ends the attempt and frees the slot.

- A *signal* is a named message to a task. It arrives as a record.
- A *gather* submits child tasks and waits for them. Its *fingerprint* is a digest of those children. A *part* records
  the children that an attempt has submitted while a queue is too full for the rest.
- Two children are *equal* if they have the same task, versions and arguments, whatever their options.
- A *try* is one call of a step's function, and a *backoff* is the wait before the next one.
- A *once step* has `once=True`. It is *open* from its report BEGUN until its report DONE or UNDONE. If the attempt ends
  while it is open, the task becomes UNKNOWN.
- A *branch* is a thread or an asyncio task that the handler starts. The handler's own calls are numbered. The order in
  branches depends on timing, so a child or a gather there is identified by its content.
- A *scope* is a series in which waits, gathers or children are numbered. Each step's function has its own, because
  later attempts skip a recorded step and everything inside it.
- A recorded child or gather is *unreached* until this attempt has repeated its call.
- A step's exception is recorded if the task catches it. A second record *releases* it, so that the step runs again. The
  task has *diverged* if its code handled the original exception, but fails on the recorded copy.
- A *call* is an `enqueue()` or a `delay()`. Between steps it has a record too, and is unreached in the same way.
- After a cancel, a task may begin only work that *undoes* its earlier work.

Operations are `Work` generators, so that threads and coroutines can share them.
"""
