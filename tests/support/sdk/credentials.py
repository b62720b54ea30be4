"""Writes credentials files."""

import json
from pathlib import Path
from typing import Any

from tests.sdk.fake_api import QUEUE

TOKEN = "orbit_very_secret_token"


def write_file(folder: Path, **changes: Any) -> Path:
    path = folder / "orbit.credentials.json"
    document = {
        "url": "http://127.0.0.1:8080",
        "application_id": "a" * 32,
        "namespace_id": "b" * 32,
        "policy": "AGED",
        "queues": {"reports": QUEUE},
        "credential_id": "c" * 32,
        "token": TOKEN,
        "actions": ["tasks:submit"],
        **changes,
    }
    path.write_text(json.dumps({name: value for name, value in document.items() if value is not ...}))
    return path
