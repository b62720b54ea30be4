# A test appends this source to the project's settings.
# ruff: noqa: F821
USE_TZ = False
TIME_ZONE = "Asia/Kathmandu"
TASKS["same"] = TASKS["default"]
TASKS["reports"] = {**TASKS["default"], "OPTIONS": {"NODE": {**OPTIONS["NODE"], "NAMESPACE": "reports"}}}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "outbox.log", "level": "WARNING"}},
    "loggers": {"orbit_sdk.outbox": {"handlers": ["file"]}},
}
