"""`make schemas`: writes the published API and protocol schemas to docs/api/; `make check` compares them."""

import argparse
import difflib
import json
import os
import sys
from typing import Any

import django

from tools.steps import ROOT, relative

FOLDER = ROOT / "docs" / "api"
DIFFERENCE_LINES_MAX = 60


def documents() -> dict[str, Any]:
    """The documents by file name, as the code describes them."""
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
    django.setup()
    from lifecycle_app.node_protocol.schema import node_asyncapi
    from orbit_project.event_protocol import events_asyncapi
    from tasks_app.api.views.docs_views import openapi_document
    from workers_app.protocol.schema import worker_asyncapi, worker_schema

    return {
        "openapi.json": json.loads(openapi_document()),
        "worker-schema.json": worker_schema(),
        "worker-asyncapi.json": worker_asyncapi(),
        "node-asyncapi.json": node_asyncapi(),
        "events-asyncapi.json": events_asyncapi(),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the published documents with the code.")
    parser.add_argument("--write", action="store_true", help="regenerate them")
    options = parser.parse_args()
    changed = False
    for name, document in documents().items():
        path = FOLDER / name
        now = json.dumps(document, indent=1, ensure_ascii=False) + "\n"
        before = path.read_text() if path.exists() else ""
        if now == before:
            continue
        changed = True
        if options.write:
            path.write_text(now)
            print(f"{relative(path)}: written")
        else:
            lines = list(difflib.unified_diff(before.splitlines(), now.splitlines(), relative(path), "the code", n=1))
            print("\n".join(lines[:DIFFERENCE_LINES_MAX]))
    return 1 if changed and not options.write else 0


if __name__ == "__main__":
    sys.exit(main())
