"""Finds the project's Orbit server, or runs one.

With the option NODE, a project has production servers of its own. If nothing names a server and DEBUG is on, `manage.py
orbit` runs the *development server* in the folder `.orbit`.

- Orbit's database is derived if NODE has neither DATABASE_URL nor URL.
- A *copy* is a clone of the project's or Orbit's database. It could repeat the original's work, so it is refused until
  an operator *confirms* it with `manage.py orbit_confirm_database`.
- An *objection* is the project's reason to refuse a database, and a confirmation overrides it. An *obstacle* is the
  server's own reason, and a confirmation does not override that.
- A project *mounts* the admin site by including Orbit's URLs. It then forwards its users' requests, signed with a
  *login key* that the server knows too.

As arguments, `node` is the parsed NODE, `alias` names a backend in TASKS, `options` are its OPTIONS, and `using` names
a database. Faults in the setup raise ConfigError.
"""
