"""On a separate server, an App's `on_settled` task inherits the doubt about a restored task."""

import pytest

from orbit_sdk import App, OrbitClient, RetryPolicy, TaskState
from orbit_sdk.app.follow_ups import AppFollowUps
from tests.support.fixtures import make_site
from tests.workers_app.nodes import serving


@pytest.mark.database
@pytest.mark.processes
@pytest.mark.each_engine
def test_only_a_follower_that_is_safe_to_repeat_is_ready():
    with (
        make_site() as site,
        serving(site) as running,
        OrbitClient.from_credentials_file(running.aged.path, url=running.url) as client,
    ):
        client.create_queue("shop")
        app, handles = App(client=client), []
        for name, options in {"unsafe": {}, "safe": {"retry": RetryPolicy.safe(2)}}.items():
            follower = app.task(name=name, queue="shop", **options)(lambda outcome: None)
            handles.append(app.task(name=f"before-{name}", queue="shop", on_settled=follower)(lambda: None).delay())
        running.manage("orbit_recover")
        for handle in handles:
            client.reconcile_task(handle.task_id, handle.task().revision, "SUCCEEDED", "The bank confirmed it.")

        AppFollowUps(app, client).run_once()

        states = {task.handler: task.state for task in client.list_tasks()}
        assert (states["unsafe"], states["safe"]) == (TaskState.UNKNOWN, TaskState.READY)
