"""The admin pages of tasks. Start with `TaskAdmin`.

- `may_read` is the permission to read payloads, which also covers results, error messages and logs.
- A *document* is a stored JSON text, such as a payload. Pages shorten long ones, and link to the whole text.
- A SCHEDULED task is delayed, waits for a retry or the end of a snooze (both in the lane BACK_OFF), is *behind* an
  earlier task of its sequence, or is *suspended*: its own code waits for a signal, child tasks or the end of a sleep.
- An *activity* is one thing that a handler did: a step, a sleep, a signal wait, a caught exception, or a *gather*,
  which submits child tasks and waits for them. Its `first` and `last` are the *records* (`Step` rows) that began and
  ended it.
- An *incident* is a group of UNKNOWN tasks with one cause, such as a lost worker.
- The list's parameter `question` is its "Condition" filter, whose value "held" means running or reserved.
- A *scan* reads a limited number of rows for each page of a list, and the request's `Scan` says which. Each *mode* of a
  search is one meaning of its term. The package `lists` has the details.
- A page that is rendered with `opts=None` has `content_title` in its header, instead of "Tasks".
"""
