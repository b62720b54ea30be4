"""A program can control the exported `Runtime` without a `Worker`."""

import asyncio
from dataclasses import replace

from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.runtime import Runtime, RuntimeSettings
from orbit_sdk.worker.session.lease_clock import elapsed
from tests.sdk.worker.running import holding
from tests.support.waiting import eventually


def test_a_runtime_announces_pauses_drains_and_stops(node, worker):
    release = holding(worker)
    profile, settings = worker._profile(), RuntimeSettings(drain_timeout=3600, with_traceback=False, decimals=False)
    node.submit("h", None)

    async def control():
        runtime = Runtime(profile, worker.handlers, worker.credentials, settings, EventLog())
        runtime.announce(replace(profile, worker_name="renamed"))
        running = asyncio.create_task(runtime.run())
        await asyncio.to_thread(eventually, lambda: runtime.protocol.slots.running)
        runtime.pause(True)
        assert runtime.protocol.paused
        assert runtime.protocol.profile.worker_name == "renamed"
        assert runtime.drain_ends_at is None

        for request in (runtime.drain, runtime.drain, runtime.stop):
            request()
            assert runtime.drain_ends_at > elapsed()
        runtime.stop()
        return await running

    unfinished = asyncio.run(control())
    release.set()

    assert unfinished == 1
