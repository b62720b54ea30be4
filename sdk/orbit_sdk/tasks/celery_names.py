"""Suggests Orbit's equivalent when a task is used with one of Celery's options or methods."""

from collections.abc import Sequence

# Django tasks and App tasks differ in a few names, so an option can have several replacements.
_OPTIONS: dict[object, tuple[str, ...]] = {
    "acks_late": ("retry",),
    "autoretry_for": ("retry_on",),
    "bind": ("takes_context",),
    "countdown": ("delay", "run_after"),
    "default_retry_delay": ("retry",),
    "eta": ("run_after",),
    "expires": ("expires_in",),
    "queue": ("queue_name",),
    "retry_backoff": ("retry",),
    "soft_time_limit": ("timeout",),
    "time_limit": ("timeout",),
}
_NO_FLOWS = "Flows need App tasks. In a Django task, use context.child() and context.gather()"
DJANGO_TASK_METHODS = {
    "delay": "Use enqueue(…)",
    "apply_async": "Use using(…).enqueue(…)",
    "s": _NO_FLOWS,
    "si": _NO_FLOWS,
}


def advice_on_option(name: object, known: Sequence[str]) -> str:
    """Return a sentence to append to the error for an unknown option, or nothing. `known` has the valid options."""
    if name == "rate_limit":
        return ". Instead of rate_limit, set start_rate on the queue"
    if name == "max_retries" and "retry" in known:
        return ". Instead of max_retries=N, use retry=N+1, which includes the first attempt"
    return next((f". Instead of {name}, use {option}" for option in _OPTIONS.get(name, ()) if option in known), "")
