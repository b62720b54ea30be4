"""The guide's recipe for status 429, with ten slots against an API that allows 20 requests in five seconds."""

import math
import threading
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what most projects use")]

TASKS = program_source(__file__, "rate_limited_api_tasks")


class Api(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Limited)
        self.served, self.refused, self.lock = [], [], threading.Lock()


class Limited(BaseHTTPRequestHandler):
    def do_GET(self):
        api = self.server
        with api.lock:
            now = time.monotonic()
            seconds = max(0, api.served[-20] + 5 - now) if len(api.served) >= 20 else 0
            (api.refused if seconds else api.served).append(now)
        time.sleep(0.02)  # With this latency, every slot has a request under way when the first is refused.
        self.send_response_only(429 if seconds else 200)
        self.send_header("Retry-After", str(math.ceil(seconds)))
        self.end_headers()


@pytest.mark.timeout(600)
def test_no_call_fails_and_few_are_refused(tmp_path):
    with Api() as api, ExitStack() as stack:
        threading.Thread(target=api.serve_forever).start()
        stack.callback(api.shutdown)
        url = stack.enter_context(private_database("limited"))
        copy_schema(url)
        project = project_on(url, tmp_path, stack)
        project.environ |= {"API": f"http://127.0.0.1:{api.server_port}/", "no_proxy": "127.0.0.1"}
        (tmp_path / "jobs/tasks.py").write_text(TASKS)
        project.manage("migrate")
        service = project.start("service", "orbit", "--concurrency", "10")
        stack.callback(service.process.wait, SECONDS)
        stack.callback(service.process.terminate)
        service.wait_until_ready()

        statuses = project.manage("shell", "-v0", "-c", "from jobs.tasks import main; main()")

    print(f"{len(api.refused)} requests were refused in {api.served[-1] - api.served[0]:.0f} s")
    assert (statuses.splitlines()[-1], len(api.served)) == ("SUCCESSFUL", 300)
    assert len(api.refused) <= 250
