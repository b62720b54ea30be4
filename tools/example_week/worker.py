"""A worker for the example week's tenant `billing`. It also starts a workflow that waits for an approval."""

import sys
from typing import Any

from orbit_sdk import Context, OrbitClient, RetryPolicy, SubmitTask, Worker
from tools.example_week.tenants import TENANTS

ORDER = {"order": 4711}


def succeed(ctx: Context, payload: Any) -> str:
    return "done"


def approve_invoice(ctx: Context, order: Any) -> Any:
    ctx.step("check", lambda: "complete")
    [document] = ctx.gather([ctx.child("invoice.render", order, version="2")])
    ctx.wait_for("approved")
    return ctx.step("send", lambda: document)


def main() -> None:
    [billing] = (tenant for tenant in TENANTS if tenant.application == "billing")
    worker = Worker.from_env(queues=[line.name for line in billing.lines])
    for line in billing.lines:
        for name, version in line.handlers:
            worker.handler(name, version=version)(succeed)
    worker.handler("invoice.approve", steps=True)(approve_invoice)
    with OrbitClient.from_env() as orbit:
        workflow = SubmitTask("invoices", "invoice.approve", ORDER, retry=RetryPolicy.safe(), tags=["practice"])
        task_id = orbit.submit_task("practice", workflow).task_id
    sys.stdout.write(f"The workflow is the task {task_id}. Press Ctrl-C to stop.\n")
    sys.stdout.flush()
    worker.run()


if __name__ == "__main__":
    main()
