import logging
from orbit_sdk import Worker

worker = Worker.from_env(queues=["reports"], concurrency=1)


@worker.handler("say", process=True)
def say(context, text):
    logging.getLogger("shop").info(text)
