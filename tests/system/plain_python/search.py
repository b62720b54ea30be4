"""Tries the scenarios of a seed, counts the situations that they reach, and shrinks those that break the rule.

Hypothesis only generates. It would stop at the first finding, and give up on one that depends on the order of threads.
"""

from collections import Counter
from dataclasses import fields, is_dataclass, replace
from textwrap import indent
from typing import NamedTuple

from hypothesis import HealthCheck, Phase, given, seed, settings

from tests.system.plain_python.durable import history_of
from tests.system.plain_python.history import History
from tests.system.plain_python.scenarios import Scenario, Statement, scenarios
from tests.system.plain_python.source import Program, program_of
from tests.system.plain_python.verdicts import STOPS, Finding, finding_of

SCENARIOS_PER_SEED = 20  # In a longer series, Hypothesis makes more near copies.


class Trial(NamedTuple):
    scenario: Scenario
    program: Program
    history: History
    finding: Finding | None

    @property
    def situations(self):
        history, scenario = self.history, self.scenario
        ending = history.ending
        facts = {
            "async": scenario.is_async,
            "resumed in a new process": scenario.new_processes and sum(run.outer is None for run in history.runs) > 1,
            "data changed": history.has_changed_data,
            "failed work succeeded later": any(len(set(answers)) > 1 for answers in history.failures.values()),
            "step interrupted": any(run.outer is not None and run.is_interrupted for run in history.runs),
        }
        return {
            *self.program.features,
            *history.interruptions,
            *(name for name, is_true in facts.items() if is_true),
            f"{scenario.library} task",
            f"ended with {ending.code if ending.code in STOPS else ending.state}",
        }

    def __str__(self):
        return "\n".join(
            [
                f"{self.finding.rule} ({self.scenario.library} task)",
                indent(self.program.text, "    "),
                *self.history.trace,
                f"expected: {self.finding.expected}",
                f"actual:   {self.finding.actual}",
            ]
        )


def scenarios_of(number):
    generated = []

    @seed(number)
    @settings(
        max_examples=SCENARIOS_PER_SEED,
        phases=[Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(scenarios())
    def collect(scenario):
        generated.append(scenario)

    collect()
    return list(dict.fromkeys(generated))[1:]  # The first is the simplest one, for every seed.


def trial_of(scenario):
    program = program_of(scenario)
    history = history_of(scenario, program)
    return Trial(scenario, program, history, finding_of(program, history))


class Search:
    """`without` names features whose programs are left out, to search past a known fault."""

    def __init__(self, without=()):
        self.programs = 0
        self.situations = Counter()
        self.broken = 0
        self._without = set(without)
        self._kinds = []  # the rule and the features of each finding that was reported

    def attempt(self, scenario):
        """Return the shrunk trial if the scenario breaks the rule in a new way."""
        if self._without & program_of(scenario).features:
            return None
        trial = trial_of(scenario)
        self.programs += 1
        self.situations.update(trial.situations)
        if trial.finding is None:
            return None
        self.broken += 1
        if self._is_known(trial):
            return None
        trial = shrunk(trial)
        if self._is_known(trial):
            return None
        self._kinds.append((trial.finding.rule, trial.program.features))
        return trial

    def _is_known(self, trial):
        return any(rule == trial.finding.rule and features <= trial.program.features for rule, features in self._kinds)


def shrunk(trial):
    tried = {trial.scenario}
    while True:
        for scenario in _simpler(trial.scenario):
            if scenario not in tried:
                tried.add(scenario)
                simpler = trial_of(scenario)
                if simpler.finding is not None and simpler.finding.rule == trial.finding.rule:
                    trial = simpler
                    break
        else:
            return trial


def _simpler(value):
    """Yield the value with one part removed or simplified."""
    if is_dataclass(value):
        for field in fields(value):
            part = getattr(value, field.name)
            if part != field.default:
                for simpler in (field.default, *_simpler(part)):
                    yield replace(value, **{field.name: simpler})
    elif isinstance(value, tuple) and all(map(is_dataclass, value)):
        for place, item in enumerate(value):
            for replacement in ((), *_blocks_of(item)):
                yield value[:place] + replacement + value[place + 1 :]
        for place, item in enumerate(value):
            for simpler in _simpler(item):
                yield (*value[:place], simpler, *value[place + 1 :])
    elif type(value) is int:
        yield from range(max(1, value - 6), value)


def _blocks_of(statement):
    parts = vars(statement).values()
    return [part for part in parts if isinstance(part, tuple) and part and isinstance(part[0], Statement)]
