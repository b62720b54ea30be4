"""The settings of the test run: those of the product, on databases that this run makes for itself."""

import os
from dataclasses import replace

from tests.support import engine
from tests.support.metrics_token import METRICS_TOKEN

# A developer's own settings have no say in a test.
for _name in [name for name in os.environ if name.startswith("ORBIT_") and not name.startswith("ORBIT_TEST_")]:
    del os.environ[_name]
os.environ["ORBIT_SECRET_KEY"] = "a-key-that-only-the-tests-use-" + os.environ["ORBIT_TEST_RUN_TOKEN"]
os.environ["ORBIT_DATABASE_URL"] = engine.database_url(f"main_{engine.worker_name()}")
os.environ["ORBIT_METRICS_TOKEN"] = METRICS_TOKEN
os.environ["ORBIT_LOG_LEVEL"] = "WARNING"
os.environ["ORBIT_LOG_FORMAT"] = "console"

from tests.schema_settings import *  # noqa: E402, F403

# Leases outlast pytest's timeout, so that a slow machine cannot expire one: tests do that with `expire_lease()`. Nodes
# in other processes keep the defaults.
ORBIT = replace(ORBIT, reservation_ms=400_000, lease_ms=600_000)  # noqa: F405
# Whether a commit notifies depends on the clock, which would make counts of round trips vary.
ORBIT = replace(ORBIT, database_notify=False)
# The strength of a password hash is Django's to test; a login per test would cost a fifth of a second.
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
# Static files are looked for when one is asked for: every client of a test would list them all, in 20 ms.
WHITENOISE_AUTOREFRESH = True
