"""Defines a Django task and its options, and turns a call into a submission. The terms of `orbit_sdk.tasks` apply.

- A *level* is Orbit's priority, to which Django's priority is converted.
- A *tenant* is one of the project's own customers (the option `CURRENT_TENANT`), not a tenant of Orbit. A *scope*
  adapts a call's keys and tags to its tenant.
- The argument `settings` is a backend's OPTIONS, and `place` is the name of a value for error messages.
"""
