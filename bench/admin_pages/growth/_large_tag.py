"""Gives one tag to a fifth of an example week's tasks, as if they were the children of one user's import."""

import os
from contextlib import closing
from typing import Any, NamedTuple

from tests.support.databases import connect

APPLICATION, NAMESPACE = "mailer", "main"
LARGE_TAG, SMALL_TAG = "user:large", "user:small"
JOB_HANDLER = "bench.admin_pages.growth.project_tags.export"
JOBS = 3  # of each tag: finished tasks of `JOB_HANDLER`, which are older than all others, and waiting tasks
_JOB_PAYLOAD = '{"args": [], "kwargs": {}, "priority": 0}'


class Tagged(NamedTuple):
    namespace_id: str
    tasks: int


def add() -> Tagged:
    """Adds the tags unless they exist."""
    url = os.environ["ORBIT_DATABASE_URL"]
    is_postgresql = url.startswith("postgres")
    with closing(connect(url)) as connection:
        cursor = connection.cursor()
        if is_postgresql:
            cursor.execute("SET search_path = orbit")
        (namespace_id,) = _row(
            cursor,
            "SELECT n.namespace_id FROM orbit_namespace n JOIN orbit_application a"
            " ON a.application_id = n.application_id WHERE a.name = %s AND n.name = %s",
            APPLICATION,
            NAMESPACE,
        )
        tasks = _row(cursor, "SELECT COUNT(*) FROM orbit_task")[0] // 5
        if not _row(cursor, "SELECT COUNT(*) FROM orbit_task_tag WHERE tag = %s", SMALL_TAG)[0]:
            cursor.execute("BEGIN")
            _insert(cursor, namespace_id, tasks)
            cursor.execute("COMMIT")
            cursor.execute("VACUUM ANALYZE orbit_task_tag" if is_postgresql else "ANALYZE TABLE orbit_task_tag")
    return Tagged(namespace_id, tasks)


def _insert(cursor: Any, namespace_id: str, tasks: int) -> None:
    cursor.execute(
        "INSERT INTO orbit_handler (namespace_id, handler, handler_version) VALUES (%s, %s, 'v1')",
        [namespace_id, JOB_HANDLER],
    )
    (handler_ref,) = _row(cursor, "SELECT handler_ref FROM orbit_handler WHERE handler = %s", JOB_HANDLER)
    oldest = "FROM orbit_task WHERE namespace_id = %s AND state = %s ORDER BY task_id LIMIT %s"
    cursor.execute(f"SELECT task_id {oldest}", [namespace_id, "SUCCEEDED", JOBS])
    for (task_id,) in cursor.fetchall():
        update = "UPDATE orbit_task SET handler_ref = %s, payload = %s WHERE task_id = %s"
        cursor.execute(update, [handler_ref, _JOB_PAYLOAD, task_id])
    cursor.execute(f"SELECT task_id {oldest}", [namespace_id, "READY", JOBS])
    for (task_id,) in cursor.fetchall():  # A submitted task has a reference, but the example's lack one.
        cursor.execute("UPDATE orbit_task SET reference = task_id WHERE task_id = %s", [task_id])
    insert = "INSERT INTO orbit_task_tag (namespace_id, tag, task_id, handler_ref, final_state)"
    rows = f"{insert} SELECT namespace_id, %s, task_id, handler_ref, %s {oldest}"
    for tag, count in ((LARGE_TAG, tasks), (SMALL_TAG, JOBS)):
        cursor.execute(rows, [tag, "SUCCEEDED", namespace_id, "SUCCEEDED", count])
        cursor.execute(rows, [tag, "", namespace_id, "READY", JOBS])


def _row(cursor: Any, sql: str, *values: object) -> tuple[Any, ...]:
    cursor.execute(sql, values)
    return tuple(cursor.fetchone())
