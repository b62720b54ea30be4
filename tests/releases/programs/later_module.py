"""Appended to each module of an imaginary release 99.0.0, so that it fails in a process of any other."""

import sys as _sys

for _name in ("orbit_sdk.shared.version", "tasks_app.shared.version"):
    if getattr(_sys.modules.get(_name), "VERSION", "99.0.0") != "99.0.0":
        raise SystemExit(f"an earlier release has loaded {__name__}")
