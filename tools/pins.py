"""`make pins`: writes requirements/*.txt from the ranges in pyproject.toml and the installed versions.

Each file lists all transitive dependencies of one group, so that pip never has to resolve versions. A group whose
packages are not installed is skipped and reported.
"""

import sys
import tomllib
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.environment import DOCS_VENV
from tools.steps import ROOT


def closure(requirements: list[str], path: list[str]) -> dict[str, str]:
    """Every distribution on `path` that the requirements pull in: canonical name -> version."""
    pins: dict[str, str] = {}
    pending = [Requirement(line) for line in requirements]
    seen: set[tuple[str, frozenset[str]]] = set()
    while pending:
        requirement = pending.pop()
        name, extras = canonicalize_name(requirement.name), frozenset(requirement.extras)
        if (name, extras) in seen:
            continue
        seen.add((name, extras))
        distribution = next(iter(metadata.distributions(name=name, path=path)), None)
        if distribution is None:
            raise metadata.PackageNotFoundError(name)
        pins[name] = distribution.version
        for child in map(Requirement, distribution.requires or []):
            if child.marker is None or any(child.marker.evaluate({"extra": extra}) for extra in extras or [""]):
                pending.append(child)
    return pins


def main() -> None:
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = document["project"]
    groups = {"server": project["dependencies"], **project["optional-dependencies"], **document["dependency-groups"]}
    docs_path = [str(folder) for folder in DOCS_VENV.glob("lib/python3*/site-packages")]
    for group, ranges in groups.items():
        target = ROOT / "requirements" / f"{group}.txt"
        try:
            pins = closure(ranges, docs_path if group == "docs" else sys.path)
        except metadata.PackageNotFoundError as missing:
            print(f"{target.relative_to(ROOT)}: unchanged ({missing.name} is not installed)")
            continue
        lines = [f"# Everything that the group `{group}` of pyproject.toml pulls in. Written by `make pins`."]
        lines += [f"{name}=={version}" for name, version in sorted(pins.items())]
        target.write_text("\n".join(lines) + "\n")
        print(f"{target.relative_to(ROOT)}: {len(pins)} packages")


if __name__ == "__main__":
    main()
