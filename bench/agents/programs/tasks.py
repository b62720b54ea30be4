"""The agent on Orbit."""

from typing import Any

from bench.agents.programs import model
from orbit_sdk.contrib.django import task


@task(takes_context=True, steps=True)
def agent(context: Any, number: int) -> list[str]:
    """Return the calls whose answers the agent has used."""
    answers = []
    for turn in range(1, model.TURNS + 1):
        model.pass_gate(turn)
        answers.append(context.step(f"turn {turn}", model.ask, number, turn))
    model.pass_gate(model.TURNS + 1)
    return [answer["call"] for answer in answers]


def enqueue(count: int) -> None:
    agent.enqueue_many([((number,), {}) for number in range(count)])
