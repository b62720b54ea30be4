"""Reads pytest's reports, and formats the summary that ends every run."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

NOTHING_COLLECTED = 5  # an exit status of pytest
SLOWEST_FILES = 10
SLOW_CPU_SECONDS = 15


@dataclass
class Result:
    """The outcome of one part. Its dictionaries have test files as their keys."""

    part: str
    status: int
    seconds: float
    counts: Counter[str] = field(default_factory=Counter)
    failures: dict[str, list[str]] = field(default_factory=dict)
    cpu_seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    reruns: dict[str, Result] = field(default_factory=dict)

    @property
    def has_failed(self) -> bool:
        if self.reruns:
            return not all(map(self.passed_alone, self.failures))
        return self.status not in (0, NOTHING_COLLECTED)

    def passed_alone(self, file: str) -> bool:
        return file in self.reruns and self.reruns[file].status == 0

    def read_report(self, junit_file: Path) -> None:
        report = ElementTree.parse(junit_file)  # noqa: S314 - written by our own pytest
        for case in report.iterfind(".//testcase[@name]"):  # An interrupted test has no name.
            file = _file_of(case)
            for measured in case.iterfind("properties/property[@name='cpu_seconds']"):
                self.cpu_seconds[file] += float(measured.attrib["value"])
            tags = {child.tag for child in case}
            if tags & {"failure", "error"}:
                self.counts["failed"] += 1
                self.failures.setdefault(file, []).append(case.attrib["name"])
            else:
                self.counts["skipped" if "skipped" in tags else "passed"] += 1

    def final_counts(self) -> Counter[str]:
        """Return the counts, with the tests of a file that passed alone as passed."""
        recovered = sum(len(tests) for file, tests in self.failures.items() if self.passed_alone(file))
        return self.counts + Counter(passed=recovered, failed=-recovered)

    def line(self) -> str:
        verdict = "ok after a rerun" if self.reruns else "ok"
        if self.has_failed:
            verdict = f"FAILED (status {self.status})"
        return f"{self.seconds:6.0f} s  {self.part:<36}{self.counts.total():6} tests  {verdict}"

    def failure_lines(self) -> Iterator[str]:
        for file, tests in self.failures.items():
            yield from (f"FAILED in {self.part}: {file}: {test}" for test in tests)
            if file in self.reruns:
                yield f"  Run again alone, {file} {'passed' if self.passed_alone(file) else 'FAILED'}."


def summarize(results: Sequence[Result], seconds: float, *, lists_every_file: bool = False) -> str:
    files = [(taken, file, result.part) for result in results for file, taken in result.cpu_seconds.items()]
    listed = sorted(files, reverse=True)[: None if lists_every_file else SLOWEST_FILES]
    counts = sum((result.final_counts() for result in results), Counter[str]())
    lines = [
        f"CPU time of {len(listed)} of {len(files)} files. Above {SLOW_CPU_SECONDS} s, a file needs the marker `slow`:",
        *(f"{taken:6.1f} s  {file}, in {part}" for taken, file, part in listed),
        f"The parts, which overlap, took {seconds:.0f} s in all:",
        *(result.line() for result in results),
        *(line for result in results for line in result.failure_lines()),
        f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped",
    ]
    return "\n".join(lines)


def _file_of(case: ElementTree.Element) -> str:
    """The report gives a test's module and class as one dotted name. An uncollected module has only a name."""
    dotted = case.get("classname") or case.attrib["name"]
    return "/".join(name for name in dotted.split(".") if not name.startswith("Test")) + ".py"
