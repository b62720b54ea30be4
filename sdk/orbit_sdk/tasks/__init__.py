"""What Django tasks and App tasks have in common. This package imports neither Django nor `orbit_sdk.app`.

- A task's *definition* is its name and the options of its decorator. Its *aliases* are its former names.
- A *call* is one request to run a task. Orbit receives it as a *submission* (`SubmitTask`).
- A *key function* derives a key, such as `resource_key`, from a call's arguments.
- A *plan* is Orbit's record of a schedule.
- A follow-up task gets the arguments of its *cause*, the task that has failed or was settled.
- A task *waits* by raising `Suspended`, which ends the attempt. A snooze is one kind of wait.

An invalid option raises ConfigError, and an invalid argument InvalidRequest.
"""
