"""Orbit's command line: `manage.py …` in a checkout, `orbit-server …` where the package is installed."""

import os
import sys

from tasks_app.contract.version import VERSION


def main() -> None:
    if sys.platform == "win32":
        raise SystemExit("orbit: the server does not run on Windows. Use WSL 2 or a Linux container.")
    if sys.argv[1:] == ["--version"]:  # Django would print its own version.
        sys.stdout.write(f"{VERSION}\n")
        return
    if _is_help_request(sys.argv[1:]):
        # Help must work even if the settings are missing or invalid. In debug mode, every setting has a default.
        for name in [name for name in os.environ if name.startswith("ORBIT_")]:
            del os.environ[name]
        os.environ["ORBIT_DEBUG"] = "1"
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
    try:
        from orbit_project.startup import CommandLine
    except ImportError as missing:
        raise SystemExit(
            f"manage.py: Django cannot be imported ({missing}). Run `make run` first, or use .venv/bin/python."
        ) from missing
    CommandLine(sys.argv).execute()


def _is_help_request(arguments: list[str]) -> bool:
    """Ignores the arguments after `--`, which belong to another program."""
    own = arguments[: arguments.index("--")] if "--" in arguments else arguments
    return not own or own[0] == "help" or not {"-h", "--help"}.isdisjoint(own)


if __name__ == "__main__":
    main()
