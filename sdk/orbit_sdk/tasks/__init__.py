"""What Django tasks and App tasks have in common. This package imports neither Django nor `orbit_sdk.app`.

- A task's *definition* is its name and the options of its decorator. Its *aliases* are its former names.
- A *call* is one request to run a task. Orbit receives it as a *submission* (`SubmitTask`).
- A *key function* derives a key, such as `resource_key`, from a call's arguments.
- A follow-up task gets the arguments of its *cause*, the task that has failed or was *settled* after being UNKNOWN.
- The *retry mode* is SAFE (safe to repeat), ON_REQUEST (only after `Retry` or an exception in `retry_on`) or NEVER.
- A task *waits* by raising `Suspended`, which ends the attempt. A *snooze* is a wait until a later time to try again.

An invalid option raises ConfigError, and an invalid argument InvalidRequest.
"""
