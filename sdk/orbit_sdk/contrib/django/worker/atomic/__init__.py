"""Runs atomic tasks and steps, whose writes to the project's database commit exactly once.

- One run of such a task or step is *work*. Its transaction also writes a completion record with the result, which a
  later attempt returns without calling the function.
- A *fence* in the record is a fencing token. The task's attempts up to that token must not commit.
- An `on_commit` callback runs *early*, inside the transaction, or *late*, after the commit.
- An outbox row is *postponed* by dating it in the future, and *released* by making it due.
"""
