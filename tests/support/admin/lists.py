"""Reads the admin's lists and their exports."""

import csv
import io
from typing import Any

from django.test import Client

from tests.tasks_app.admin.world import TASKS, url


def listed(client: Client, query: str = "", model: str = "task") -> Any:
    response = client.get(url(f"{model}_changelist") + query)
    assert response.status_code == 200, response.content
    return response.context["cl"]


def ids_of(changelist: Any) -> list[str]:
    return [row.pk for row in changelist.result_list]


def found(client: Client, query: str = "", model: str = "task") -> list[str]:
    return ids_of(listed(client, query, model))


EXPORT = f"{TASKS}export/"


def download(client: Client, query: str = "", **options: Any) -> str:
    response: Any = client.post(EXPORT + query, options)
    assert response.status_code == 200 and "attachment" in response["Content-Disposition"]
    return b"".join(response.streaming_content).decode()


def csv_rows(client: Client, query: str = "", **options: Any) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(download(client, query, format="csv", **options).removeprefix("\ufeff"))))
