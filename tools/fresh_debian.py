"""`make deploy-test`: tries docs/server/deployment.md on a minimal Debian 12, as root.

Makes an empty system with debootstrap in a temporary directory, puts this checkout where the page wants it, and runs
there the commands that the page shows: each `sh` block of "One machine, step by step", as it stands. The database is a
private MariaDB of this machine. There is no systemd in such a system: what `systemctl` would start is started by hand,
with the user, the folder, the settings and the command of the unit. The system borrows the Python that runs this,
which must have a prefix of its own, such as /opt/python.
"""

import argparse
import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.support.mariadb import start_private_mariadb
from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, run_main, run_program

PAGE = ROOT / "docs" / "server" / "deployment.md"
SECTION = re.compile(r"^## One machine, step by step\n(.*?)^## ", re.MULTILINE | re.DOTALL)
SHELL_BLOCK = re.compile(r"^ *```sh\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
LOG = LOGS / "deploy.txt"
_run = partial(run_program, log=LOG, next_command="read the log")
KEPT = re.compile(r"(PIP_|SSL_|CURL_CA|https?_proxy|no_proxy)", re.IGNORECASE)  # how this machine reaches the network

SYSTEMCTL = r"""#!/bin/bash -e
# A fake systemctl: `enable --now orbit` runs the unit's commands, and other subcommands do nothing.
[ "$1" = enable ] || exit 0
unit=/etc/systemd/system/orbit.service
value() { sed -n "s/^$1=//p" $unit; }
cd "$(value WorkingDirectory)"
set -a; . "$(value EnvironmentFile)"; set +a
runuser -u "$(value User)" -- $(value ExecStart) >/var/log/orbit.txt 2>&1 &
$(value ExecStartPost)
"""


def main() -> None:
    parser = argparse.ArgumentParser(description="Test the deployment guide on a fresh Debian system.")
    parser.add_argument("--mirror", default="http://deb.debian.org/debian")
    parser.add_argument("--share", action="append", default=[], help="a path on this machine that pip or apt needs")
    options = parser.parse_args()
    [section] = SECTION.findall(PAGE.read_text())
    blocks = SHELL_BLOCK.findall(section)
    emptied(LOG)
    if os.geteuid() != 0:
        raise StepFailed("creating a separate root file system requires root", next_command="sudo make deploy-test")
    if shutil.which("debootstrap") is None:
        raise StepFailed("debootstrap is not installed", next_command="apt-get install debootstrap")
    steps = Steps("Orbit on a fresh Debian 12", 2 + len(blocks))
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orbit-debian-")))
        root.chmod(0o755)  # it becomes "/" for every user
        with steps.step("system"):
            _run(["debootstrap", "--variant=minbase", "bookworm", root, options.mirror])
            for path in ("/proc", sys.base_prefix, *options.share):
                stack.enter_context(_mounted(Path(path), root))
            (root / "usr/local/bin/systemctl").write_text(SYSTEMCTL)
            (root / "usr/local/bin/systemctl").chmod(0o755)
            (root / "etc/resolv.conf").write_text(Path("/etc/resolv.conf").read_text())
            (root / "opt/orbit").mkdir(parents=True)
            _run(["sh", "-c", f"git archive HEAD | tar -x -C {root}/opt/orbit"])
        with steps.step("database"):
            server = stack.enter_context(start_private_mariadb())
        stack.callback(_end_processes_below, root)
        environ = {name: value for name, value in os.environ.items() if KEPT.match(name)}
        environ |= {"PATH": f"{PATH}:{sys.base_prefix}/bin", "DATABASE_URL": server.url}
        for number, block in enumerate(blocks, 1):
            with steps.step(f"block {number}") as step:
                _run(["chroot", root, "/bin/bash", "-euxc", block], environ=environ)
                step.result = block.strip().splitlines()[0][:56]
    print(f" The page works as written, in {steps.seconds():.0f} s.")


@contextmanager
def _mounted(path: Path, root: Path) -> Iterator[None]:
    target = root / path.relative_to("/")
    if path.is_dir():
        target.mkdir(parents=True, exist_ok=True)
    else:
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    _run(["mount", "--bind", path, target])
    _run(["mount", "-o", "remount,ro,bind", target])  # keeps changes inside the new system
    try:
        yield
    finally:
        _run(["umount", "--lazy", target])


def _end_processes_below(root: Path) -> None:
    """Stops the processes that the guide started, which are those whose root directory is the new system."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "root").readlink() == root:
                os.kill(int(process.name), signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(run_main(main))
