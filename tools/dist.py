"""`make dist`: builds the packages of server and SDK into dist/, and runs the demo and a Django shop from them.

Each is installed into an empty environment of its own, with the newest versions that its ranges allow. The wheels are
built from the source archives, so both kinds are tried.
"""

import shutil
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from tools import environment
from tools.demo import set_up, show
from tools.environment import PYTHON, clean_environ
from tools.node import debug_environ
from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, relative, run_main, run_program

DIST = ROOT / "dist"
LOG = LOGS / "dist.txt"
SHOP_LOG = LOGS / "dist-shop.txt"
_run = partial(run_program, environ=clean_environ(), log=LOG, next_command="make dist")
BUILD = "import sys; from setuptools import build_meta; getattr(build_meta, 'build_' + sys.argv[1])(sys.argv[2])"


def main() -> None:
    steps = Steps("Orbit packages", 10)
    with steps.step("tools") as step:
        environment.ensure(["build"])
        emptied(LOG)
        step.result = relative(environment.VENV)
    with steps.step("build") as step:
        shutil.rmtree(DIST, ignore_errors=True)
        server, sdk = build(ROOT), build(ROOT / "sdk")
        step.result = "\n".join(sorted(relative(path) for path in DIST.iterdir()))
    with tempfile.TemporaryDirectory(prefix="orbit-dist-") as folder:
        with steps.step("server") as step:
            installed = install(Path(folder, "server"), str(server))
            step.result = f"{installed / 'orbit-server'}"
        with steps.step("SDK") as step:
            python = install(Path(folder, "sdk"), f"{sdk}[cli,django]") / "python"
            step.result = str(python)
        environ = debug_environ(ORBIT_DATABASE_URL="sqlite:///var/dist.sqlite3")
        command = (installed / "orbit-server",)
        set_up(steps, environ, command)
        show(steps, environ, command, python)
        with steps.step("Django") as step:
            step.result = first_task(python, Path(folder, "shop"))
    print(f" Done in {steps.seconds():.1f} s. The packages are in dist/; nothing was published.")


def build(project: Path) -> Path:
    """Build the source archive of a project, and from that its wheel, which is returned."""
    _run([PYTHON, "-c", BUILD, "sdist", DIST], folder=project)
    archive = max(DIST.glob("*.tar.gz"), key=lambda path: path.stat().st_mtime_ns)
    with tempfile.TemporaryDirectory() as folder:
        shutil.unpack_archive(archive, folder)
        _run([PYTHON, "-c", BUILD, "wheel", DIST], folder=Path(folder, archive.name.removesuffix(".tar.gz")))
    [wheel] = DIST.glob(f"{archive.name.removesuffix('.tar.gz')}-*.whl")
    return wheel


def install(folder: Path, package: str) -> Path:
    """Install a package into a new virtual environment; the folder of its programs."""
    _run([sys.executable, "-m", "venv", folder])
    _run([folder / "bin" / "pip", "install", "--no-input", "--disable-pip-version-check", package])
    return folder / "bin"


def first_task(python: Path, shop: Path) -> str:
    """What `manage.py orbit` says of a task of `examples/shop`, after it has installed the server for itself."""
    shutil.copytree(ROOT / "examples" / "shop", shop, ignore=shutil.ignore_patterns(".orbit", "db.sqlite3"))
    order = "from shop import models, tasks; order = models.Order.objects.create(email='a@b.com', total=50)"
    for arguments in (("migrate",), ("shell", "-c", f"{order}; tasks.confirm.enqueue(order.pk)")):
        _run([python, "manage.py", *arguments], folder=shop)
    with SHOP_LOG.open("wb") as log:
        environ = clean_environ(PIP_FIND_LINKS=str(DIST))
        orbit = subprocess.Popen([python, "manage.py", "orbit"], env=environ, cwd=shop, stdout=log, stderr=log)
    try:
        while orbit.poll() is None:
            time.sleep(0.5)
            for line in SHOP_LOG.read_text().splitlines():
                if " SUCCEEDED in " in line:
                    return line
    finally:
        orbit.terminate()
        orbit.wait()
    raise StepFailed("the first task did not run", next_command="make dist", log=SHOP_LOG)


if __name__ == "__main__":
    sys.exit(run_main(main))
