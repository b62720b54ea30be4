"""The agent on DBOS. As a program, this module runs as many agents as its argument says."""

import os
import signal
import sys

from dbos import DBOS

from bench.agents.programs import model

DATABASE = f"postgresql://orbit@127.0.0.1:{os.environ['AGENTS_PORT']}/{os.environ['AGENTS_DATABASE']}"


@DBOS.step()
def ask(number: int, turn: int) -> dict[str, str]:
    return model.ask(number, turn)


@DBOS.workflow()
def agent(number: int) -> list[str]:
    answers = []
    for turn in range(1, model.TURNS + 1):
        model.pass_gate(turn)
        answers.append(ask(number, turn))
    model.pass_gate(model.TURNS + 1)
    return [answer["call"] for answer in answers]


def main(count: int) -> None:
    DBOS(config={"name": "agents", "system_database_url": DATABASE, "log_level": "WARNING"})
    DBOS.launch()
    for number in range(count):
        DBOS.start_workflow(agent, number)
    signal.pause()


if __name__ == "__main__":
    main(int(sys.argv[1]))
