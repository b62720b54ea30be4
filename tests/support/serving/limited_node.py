"""`manage.py` with limits on subscribers that a test can reach quickly."""

import runpy

from orbit_project.serving import server_limits
from tasks_app import limits

if __name__ == "__main__":
    server_limits.SUBSCRIBERS_MAX = 4
    limits.UNSENT_SECONDS_MAX = 1
    runpy.run_path("manage.py", run_name="__main__")
