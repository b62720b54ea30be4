# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import json
import sentry_sdk
from sentry_sdk.transport import Transport


class ToFile(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            with open("sentry", "a") as events:
                events.write(json.dumps(event) + "\n")


sentry_sdk.init(dsn="http://key@sentry.invalid/1", transport=ToFile)
TASKS["default"]["BACKEND"] = "shop.backend.CallerBackend"
TASKS["default"]["OPTIONS"] = {
    "MIDDLEWARE": [
        "shop.middleware.log_duration",
        "orbit_sdk.contrib.sentry.report_to_sentry",
        "shop.caller.restore_caller",
    ]
}
