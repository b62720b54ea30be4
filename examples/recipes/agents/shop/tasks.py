import time
from contextlib import aclosing
from datetime import timedelta
from uuid import UUID

from orbit_sdk import Cancelled, Fail, Snooze
from orbit_sdk.contrib.django import AsyncTaskContext, task
from pydantic import BaseModel

from shop import tools
from shop.llm import RateLimited, ToolCall, stream_reply
from shop.models import Job

MAX_TURNS = 300


class Reply(BaseModel):
    text: str = ""
    call: ToolCall | None = None


@task(
    steps=True,
    takes_context=True,
    step_retry=3,
    tags=lambda job_id: f"job:{job_id}",
    on_failure="shop.tasks.agent_ended",
)
async def run_agent(context: AsyncTaskContext, job_id: UUID):
    try:
        question = await context.step("question", lambda: Job.objects.get(pk=job_id).question)
        messages = [{"role": "user", "content": question}]
        for turn in range(MAX_TURNS):
            reply = await context.step(f"model {turn}", ask_model, job_id, messages)
            if reply.call is None:
                return
            output = await use_tool(context, job_id, turn, reply.call)
            messages += [{"role": "assistant", **reply.model_dump()}, {"role": "tool", "content": output}]
        raise Fail("TOO_MANY_TURNS", f"no answer after {MAX_TURNS} turns")
    except Cancelled:
        await context.step("discard", tools.discard_work, job_id)


async def ask_model(job_id, messages) -> Reply:
    job = Job.objects.filter(pk=job_id)
    reply = Reply()
    next_save = 0
    try:
        async with aclosing(stream_reply(messages)) as pieces:
            async for piece in pieces:
                if isinstance(piece, ToolCall):
                    reply.call = piece
                    continue
                reply.text += piece
                if time.monotonic() >= next_save:
                    await job.aupdate(text=reply.text)
                    next_save = time.monotonic() + 0.2
    except RateLimited as error:
        raise Snooze(error.retry_after) from error
    await job.aupdate(text=reply.text)
    return reply


async def use_tool(context: AsyncTaskContext, job_id, turn, call):
    match call.name, call.arguments:
        case "read", {"page": int(page)} if page >= 0:
            return await context.step(f"read {turn}", tools.read_page, job_id, page)
        case "note", {"text": str(text)}:
            return await context.using(atomic=True).step(f"note {turn}", tools.add_note, job_id, text)
        case "mail", {"to": str(to), "text": str(text)}:
            await context.step(f"propose {turn}", tools.propose_mail, job_id, to, text)
            if not await context.wait_for(f"approval {turn}", timeout=timedelta(days=2), default=False):
                return "The user did not approve this mail."
            return await context.using(once=True).step(f"mail {turn}", tools.send_reply, to, text)
    return "There is no such tool, or its arguments are wrong."


@task(retry=5)
def agent_ended(job_id: UUID, state):
    if state == "CANCELED":
        tools.discard_work(job_id)
