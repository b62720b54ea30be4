"""Reads pytest's reports, and formats the summary that ends every run."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

NOTHING_COLLECTED = 5  # an exit status of pytest
SLOWEST_FILES = 10


@dataclass
class Result:
    """The outcome of one part."""

    part: str
    status: int
    seconds: float
    counts: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    seconds_by_file: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))

    @property
    def has_failed(self) -> bool:
        return self.status not in (0, NOTHING_COLLECTED)

    def read_report(self, junit_file: Path) -> None:
        for case in ElementTree.parse(junit_file).iter("testcase"):  # noqa: S314 - written by our own pytest
            file = _file_of(case)
            self.seconds_by_file[file] += float(case.get("time", 0))
            tags = {child.tag for child in case}
            if tags & {"failure", "error"}:
                self.counts["failed"] += 1
                self.failures.append(f"{file}: {case.get('name')}")
            else:
                self.counts["skipped" if "skipped" in tags else "passed"] += 1

    def line(self) -> str:
        verdict = f"FAILED (status {self.status})" if self.has_failed else "ok"
        return f"{self.seconds:6.0f} s  {self.part:<36}{self.counts.total():6} tests  {verdict}"


def summarize(results: Sequence[Result], seconds: float) -> str:
    files = [(taken, file, result.part) for result in results for file, taken in result.seconds_by_file.items()]
    slowest = sorted(files, reverse=True)[:SLOWEST_FILES]
    counts = sum((result.counts for result in results), Counter[str]())
    lines = [
        f"The slowest {len(slowest)} of {len(files)} files:",
        *(f"{taken:6.0f} s  {file}, in {part}" for taken, file, part in slowest),
        f"The parts, which overlap, took {seconds:.0f} s in all:",
        *(result.line() for result in results),
        *(f"FAILED in {result.part}: {failure}" for result in results for failure in result.failures),
        f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped",
    ]
    return "\n".join(lines)


def _file_of(case: ElementTree.Element) -> str:
    """The report gives a test's module and class as one dotted name. An uncollected module has only a name."""
    dotted = case.get("classname") or case.attrib["name"]
    return "/".join(name for name in dotted.split(".") if not name.startswith("Test")) + ".py"
