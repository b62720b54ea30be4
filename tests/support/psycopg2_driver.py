"""Makes a child process use psycopg2, although Django prefers psycopg 3 and both are installed."""

import os
from pathlib import Path


def environment() -> dict[str, str]:
    """The variables to add to the environment of a new Python process."""
    folders = [str(Path(__file__).with_name("without_psycopg3")), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
