"""Makes a database that was restored from a backup safe to use (`orbit_recover`).

Orbit has no record of the *lost period*, from the backup until `period.ended_at`, although tasks ran in it. A
*recovery* gives each task that it finds a `Fate`. The time at which it started, `period.token`, identifies it, and
marks the tasks that may have run: it becomes their fencing token, so every message of the lost period is refused.
"""
