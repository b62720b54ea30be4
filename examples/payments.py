"""A WebSocket worker for the batch in `payments.json`, whose last payment is slow enough to be interrupted.

    export ORBIT_URL=http://127.0.0.1:8080 ORBIT_CREDENTIALS_FILE=var/demo.credentials.json
    .venv/bin/orbit batch -f examples/payments.json
    .venv/bin/python examples/payments.py

The tasks have no retry policy, so a payment whose worker is killed becomes UNKNOWN and does not run again.
"""

import logging
import time

from orbit_sdk import Context, Worker

logger = logging.getLogger("payments")
worker = Worker.from_env(queues=["work"], concurrency=4)


@worker.handler("payment.charge")
def charge(ctx: Context, payment: dict[str, int]) -> str:
    logger.info("order %s: waiting %s s for the bank", payment["order"], payment["seconds"])
    time.sleep(payment["seconds"])
    logger.info("order %s: paid", payment["order"])
    return f"receipt-{payment['order']}"


if __name__ == "__main__":
    logging.basicConfig(format="%(message)s")
    logger.setLevel(logging.INFO)
    worker.run()
