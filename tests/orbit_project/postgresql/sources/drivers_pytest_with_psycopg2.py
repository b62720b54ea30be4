import sys

sys.modules["psycopg"] = None
from django.db.backends.postgresql.base import Database

del sys.modules["psycopg"]
assert Database.__name__ == "psycopg2"
import pytest

sys.exit(pytest.main())
