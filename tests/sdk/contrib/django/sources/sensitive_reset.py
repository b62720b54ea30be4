# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import logging
from orbit_sdk import RetryPolicy


@task(sensitive=True, takes_context=True, steps=True, retry=RetryPolicy.safe(initial_backoff_ms=0), unique=str)
def reset(context, link):
    context.step("render", "Open {}".format, link)
    context.progress(50, link)
    context.log.warning("sending %s", link)
    if context.attempt == 1:
        logging.getLogger("django").error("no answer", exc_info=ValueError(link))
        raise ValueError(f"cannot send {link.split('/')[-2]}")
    return len(link)
