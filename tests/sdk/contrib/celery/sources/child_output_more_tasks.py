# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import logging
from celery.utils.log import get_task_logger

atexit.register(lambda: [note("buffered", name=name) for name in kept])


@task(process=True, takes_context=True)
def chatter(context, text):
    for log in (logging.getLogger("jobs"), get_task_logger("jobs.tasks"), context.log):
        log.debug("hidden %s", text)
        log.info("said %s", text)
    print(f"printed {text}")
    print(f"printed {text}", file=sys.stderr)
    subprocess.run(["echo", "from a program"], stdout=sys.stdout, check=True)
