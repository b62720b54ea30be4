"""`make pins`: writes requirements/*.txt from the ranges in pyproject.toml and the installed versions.

Each file lists all transitive dependencies of one group, so that pip never has to resolve versions. A group whose
packages are not installed is skipped and reported.
"""

import tomllib
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.steps import ROOT


def closure(requirements: list[str]) -> dict[str, str]:
    """Every installed distribution that the requirements pull in: canonical name -> version."""
    pins: dict[str, str] = {}
    pending = [Requirement(line) for line in requirements]
    seen: set[tuple[str, frozenset[str]]] = set()
    while pending:
        requirement = pending.pop()
        name, extras = canonicalize_name(requirement.name), frozenset(requirement.extras)
        if (name, extras) in seen:
            continue
        seen.add((name, extras))
        distribution = metadata.distribution(name)
        pins[name] = distribution.version
        for child in map(Requirement, distribution.requires or []):
            if child.marker is None or any(child.marker.evaluate({"extra": extra}) for extra in extras or [""]):
                pending.append(child)
    return pins


def main() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for group, ranges in {"server": project["dependencies"], **project["optional-dependencies"]}.items():
        target = ROOT / "requirements" / f"{group}.txt"
        try:
            pins = closure(ranges)
        except metadata.PackageNotFoundError as missing:
            print(f"{target.relative_to(ROOT)}: unchanged ({missing.name} is not installed)")
            continue
        lines = [f"# Everything that the group `{group}` of pyproject.toml pulls in. Written by `make pins`."]
        lines += [f"{name}=={version}" for name, version in sorted(pins.items())]
        target.write_text("\n".join(lines) + "\n")
        print(f"{target.relative_to(ROOT)}: {len(pins)} packages")


if __name__ == "__main__":
    main()
