"""The programs behind `make`. Most use the standard library only, so that they work before anything is installed."""

import sys

# An older Python cannot parse the other modules.
if sys.version_info < (3, 15):  # noqa: UP036
    sys.exit(f"Orbit needs Python 3.15 or later, and this is {sys.version.split()[0]}. Try: make PYTHON=python3.15 …")
