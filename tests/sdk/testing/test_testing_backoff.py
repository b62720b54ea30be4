"""The in-memory Orbit delays a retry as the server does."""

from orbit_sdk import App, Config, RetryPolicy
from orbit_sdk.testing import orbit_in_memory


def test_waits_do_not_lengthen_the_backoff():
    app = App(Config(default_queue="work"))

    @app.task(name="flaky", steps=True, retry=RetryPolicy.safe(3, initial_backoff_ms=10_000))
    def flaky(ctx):
        ctx.wait_for("approved")
        raise ValueError("try again")

    with orbit_in_memory() as orbit:
        handle = flaky.delay()
        orbit.run_pending(app)
        handle.signal("approved")
        assert orbit.run_pending(app) == 1

        orbit.advance(11)

        assert orbit.run_pending(app) == 1
