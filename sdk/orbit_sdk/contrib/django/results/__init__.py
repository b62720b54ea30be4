"""The result of a Django task, and how it is read.

- A result's id is the reference of its outbox entry, or Orbit's task ID if the task was submitted directly.
- Where both occur, `task` is a Django task, and `row` is the task in Orbit, as the API returns it.
- An entry is *waiting* while it is on its way to Orbit, even as a tombstone. It has *failed* if it ended in the outbox,
  with the state REFUSED: it was refused, canceled or replaced by a newer debounced call.
"""
