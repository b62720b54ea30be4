"""The results of a comparison, as they are stored in results.json."""

import json
import statistics
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Self

from bench.compare.workloads import SLOWDOWN, WORKLOADS, Workload

Series = tuple[str, str, str]  # a system, a workload and a figure


@dataclass(frozen=True)
class Result:
    round: int
    system: str
    workload: str
    figures: dict[str, list[float]]


@dataclass
class Results:
    commit: str
    machine: str
    rounds: int
    scale: float = 1.0
    slowdown: int = SLOWDOWN
    versions: dict[str, str] = field(default_factory=dict)
    seconds: float = 0
    measured: list[Result] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)  # the reason, by system
    failures: list[str] = field(default_factory=list)

    def samples(self, system: str, workload: str, figure: str) -> list[float]:
        matching = (result for result in self.measured if (result.system, result.workload) == (system, workload))
        return [sample for result in matching for sample in result.figures.get(figure, [])]

    def median(self, system: str, workload: str, figure: str) -> float | None:
        samples = self.samples(system, workload, figure)
        return statistics.median(samples) if samples else None

    def ratio(self, series: Series, baseline: Series) -> float | None:
        """Return the median of the ratios within each round, because the machine's speed differs between rounds."""
        values, baselines = self._by_round(*series), self._by_round(*baseline)
        ratios = [value / baselines[number] for number, value in values.items() if baselines.get(number)]
        return statistics.median(ratios) if ratios else None

    def _by_round(self, system: str, workload: str, figure: str) -> dict[int, float]:
        matching = (result for result in self.measured if (result.system, result.workload) == (system, workload))
        return {row.round: statistics.median(row.figures[figure]) for row in matching if row.figures.get(figure)}

    def missing_rounds(self, system: str, workload: Workload) -> set[int]:
        taken = {row.round for row in self.measured if (row.system, row.workload) == (system, workload.name)}
        return set(range(1, workload.rounds_of(self.rounds) + 1)) - taken

    def save(self, path: Path) -> None:
        unfinished = path.with_suffix(".tmp")  # An interruption must not damage the earlier results.
        unfinished.write_text(json.dumps(asdict(self), indent=1) + "\n")
        unfinished.replace(path)

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read a results.json. One from another commit may have keys and workloads that are left out."""
        stored = json.loads(path.read_text())
        stored["measured"] = [Result(**result) for result in stored["measured"] if result["workload"] in WORKLOADS]
        return cls(**{key.name: stored[key.name] for key in fields(cls) if key.name in stored})
