"""Several copies of `manage.py orbit` do each shared job once. ORBIT_TEST_COPIES sets their number."""

import os
from collections import Counter
from contextlib import ExitStack

import httpx2
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.metrics_token import METRICS_TOKEN, SCRAPER
from tests.support.programs import program_source
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
COPIES = int(os.environ.get("ORBIT_TEST_COPIES", "3"))
ENTRIES = 100
TASKS = program_source(__file__, "copies_tasks")
# As after a rolling deploy, the first copy knows from its start that it is not alone.
ANNOUNCE = "JobLease.objects.create(job='relay:', renewed_at=leases.Now(), wanted_at=leases.Now()).job"


def submissions(nodes):
    """How many submissions these nodes have accepted, by the label `deduplicated`."""
    counts = Counter()
    for node in nodes:
        text = httpx2.get(f"{node}/metrics", headers=SCRAPER, timeout=SECONDS, trust_env=False).text
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                if sample.name == "orbit_tasks_accepted_total":
                    counts[sample.labels["deduplicated"]] += sample.value
    return counts


def test_each_entry_and_each_ending_is_handled_once_also_after_the_holders_stop(tmp_path):
    def require_handled_once():
        running = [node for copy, node in nodes.items() if copy.process.poll() is None]
        before = submissions(running)
        assert web(f"send({ENTRIES})") is None
        eventually(lambda: web("Delivery.objects.count()") == 0, SECONDS)
        for file in (tmp_path / name for name in ("ran", "ended")):
            eventually(lambda file=file: file.exists() and len(set(file.read_text().split())) == ENTRIES, SECONDS)
            assert Counter(Counter(file.read_text().split()).values()) == {1: ENTRIES}, file.name
            file.unlink()
        assert submissions(running) - before == {"false": ENTRIES}

    with ExitStack() as stack:
        project = celery_project(tmp_path, stack, tasks=TASKS)
        project.node["SETTINGS"]["ORBIT_METRICS_TOKEN"] = METRICS_TOKEN
        web = project.web()
        assert web(ANNOUNCE) == "relay:"
        copies = [project.start(f"copy{number}", "orbit", "--concurrency", "1") for number in range(COPIES)]
        nodes = {copy: copy.wait_until_ready() for copy in copies}
        # A relay reads the lease after its first round.
        eventually(lambda: len(list(tmp_path.glob("relay-*"))) == COPIES, SECONDS)
        require_handled_once()

        holders = web("holders()")
        assert holders.keys() == {"relay", "celery"}
        for copy in copies:
            if copy.process.pid in holders.values():
                copy.process.terminate()
                assert copy.process.wait(SECONDS) == 0
        eventually(lambda: len(web("holders()").items() - holders.items()) == 2, SECONDS)
        require_handled_once()

        for copy in copies:
            copy.process.terminate()
        for copy in copies:
            assert copy.process.wait(SECONDS) == 0
        assert web("holders()") == {}
