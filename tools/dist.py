"""`make dist`: builds the server and SDK packages into dist/, and tests installing them from wheels and from git.

Each test runs in a temporary directory, with an environment reduced to what pip needs to reach its index. It installs
the SDK, lets `manage.py orbit` install the server and run a task, then runs two examples against a node of that server.
It also adds the extra `celery`, and runs a task that the `celery` command sends.
Dependencies get the newest versions that their ranges allow. Wheels are built from the source archives, to test both.
Finally, a browser uses the packages in a project that is generated from cookiecutter-django.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.support import postgres
from tools import environment
from tools.demo import EXAMPLE_SECONDS_MAX, EXPECTED_PRIORITY
from tools.environment import PYTHON, clean_environ
from tools.node import Node, bootstrap_command, debug_environ, manage
from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, relative, run_main, run_program
from tools.suite.preparation import chromium

DIST = ROOT / "dist"
LOG = LOGS / "dist.txt"
SHOP_LOG = LOGS / "dist-shop.txt"
WAYS = ("wheels", "git")
TEMPLATE_VARIABLE = "ORBIT_TEST_COOKIECUTTER"  # the absolute path of a clone, to use in place of GitHub
BROWSER_TEST = "tests/system/browser/dist_cookiecutter.py::test_a_user_logs_in_once_and_replays_a_failed_task"
FIRST_TASK_SECONDS_MAX = 1200  # includes installing the server
KEPT_VARIABLES = {
    *("HOME", "LANG", "LC_ALL", "TMPDIR", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "NETRC"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "PIP_CERT", "PIP_CLIENT_CERT", "PIP_TRUSTED_HOST"),
    *("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_PROXY", "PIP_TIMEOUT", "PIP_DEFAULT_TIMEOUT", "PIP_CONFIG_FILE"),
    *("UV_DEFAULT_INDEX", "UV_CACHE_DIR", TEMPLATE_VARIABLE),
}
BUILD = "import sys; from setuptools import build_meta; getattr(build_meta, 'build_' + sys.argv[1])(sys.argv[2])"
LOAD_COMMANDS = """
from django.core.management import get_commands, load_command_class
for name, app in get_commands().items():
    load_command_class(app, name).create_parser("orbit-server", name).format_help()
    print(name)
"""
_run = partial(run_program, log=LOG, next_command="make dist")


@dataclass(frozen=True)
class Source:
    """What a user passes to pip for the SDK, and the URL that the server must then come from."""

    sdk_template: str
    server_url: str

    @property
    def sdk_requirement(self) -> str:
        return self.sdk_with("cli,django")

    def sdk_with(self, extras: str) -> str:
        return self.sdk_template.replace("[EXTRAS]", f"[{extras}]")


def main() -> None:
    parser = argparse.ArgumentParser(prog="make dist", description=__doc__)
    parser.add_argument("way", nargs="?", choices=WAYS, help="test only this way of installing")
    chosen = parser.parse_args().way
    ways = [chosen] if chosen else WAYS
    steps = Steps("Orbit packages", 2 + 6 * len(ways))
    with steps.step("tools") as step:
        environment.ensure(["build"])
        emptied(LOG)
        step.result = relative(environment.VENV)
    isolated = isolated_environ(os.environ)
    os.environ.clear()
    os.environ.update(isolated)
    with steps.step("build") as step:
        shutil.rmtree(DIST, ignore_errors=True)
        server_wheel, sdk_wheel = build(ROOT), build(ROOT / "sdk")
        step.result = "\n".join(sorted(relative(path) for path in DIST.iterdir()))
    for way in ways:
        with tempfile.TemporaryDirectory(prefix="orbit-dist-") as name:
            folder = Path(name).resolve()
            source = git_source(folder) if way == "git" else wheel_source(folder, server_wheel, sdk_wheel)
            try_installation(steps, source, folder)
    for way in ways:
        with steps.step("cookiecutter") as step:
            step.result = try_in_browser(way)
    print(f" Done in {steps.seconds():.1f} s. The packages are in dist/; nothing was published.")


def isolated_environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without anything that could lead Python or pip to Orbit's code."""
    kept = {name: value for name, value in environ.items() if name.upper() in KEPT_VARIABLES}
    path = [entry for entry in os.get_exec_path(environ) if not Path(entry, "orbit-server").exists()]
    return {**kept, "PATH": os.pathsep.join(path)}


def build(project: Path) -> Path:
    """Build the source archive of a project, and from that its wheel, which is returned."""
    _run([PYTHON, "-c", BUILD, "sdist", DIST], folder=project)
    archive = max(DIST.glob("*.tar.gz"), key=lambda path: path.stat().st_mtime_ns)
    with tempfile.TemporaryDirectory() as folder:
        shutil.unpack_archive(archive, folder)
        _run([PYTHON, "-c", BUILD, "wheel", DIST], folder=Path(folder, archive.name.removesuffix(".tar.gz")))
    [wheel] = DIST.glob(f"{archive.name.removesuffix('.tar.gz')}-*.whl")
    return wheel


def wheel_source(folder: Path, server_wheel: Path, sdk_wheel: Path) -> Source:
    wheels = folder / "wheels"
    wheels.mkdir()
    for wheel in (server_wheel, sdk_wheel):
        shutil.copy(wheel, wheels)
    return Source(f"{wheels / sdk_wheel.name}[EXTRAS]", (wheels / server_wheel.name).as_uri())


def git_source(folder: Path) -> Source:
    """Commit the working tree to a new repository, so that uncommitted changes are tested too."""
    repository = folder / "orbit.git"
    _run(["git", "init", "--quiet", "--bare", repository])
    git = ["git", f"--git-dir={repository}", f"--work-tree={ROOT}"]
    author = ["-c", "user.name=make dist", "-c", "user.email=dist@localhost"]
    _run([*git, "add", "--all"])
    _run([*git, *author, "commit", "--quiet", "--no-verify", "--no-gpg-sign", "--message", "Working tree"])
    url = repository.as_uri()
    return Source(f"orbit-sdk[EXTRAS] @ git+{url}#subdirectory=sdk", url)


def try_installation(steps: Steps, source: Source, folder: Path) -> None:
    python, examples = folder / "sdk" / "bin" / "python", folder / "examples"
    left_out = shutil.ignore_patterns(".orbit", "*.sqlite3*", "node_modules")
    shutil.copytree(ROOT / "examples", examples, ignore=left_out)
    with steps.step("SDK") as step:
        _run([sys.executable, "-m", "venv", folder / "sdk"], folder=folder)
        _run([python, "-m", "pip", "install", "--no-input", source.sdk_requirement], folder=folder)
        _run([python.with_name("orbit"), "--version"], folder=folder)
        step.result = source.sdk_requirement
    with steps.step("Django") as step:
        step.result = first_task(python, examples / "shop")
    with steps.step("server") as step:
        server = installed_server(examples / "shop", source)
        commands = load_commands(server, folder)
        step.result = f"{source.server_url}\n{len(commands)} commands load"
    with steps.step("main job") as step:
        step.result = "\n".join(main_job(server, python, examples))
    with steps.step("Celery") as step:
        _run([python, "-m", "pip", "install", "--no-input", source.sdk_with("celery")], folder=folder)
        step.result = celery_task(python, examples / "shop")


def try_in_browser(way: str) -> str:
    """Somebody who only wants the wheels need not install a browser and a database server."""
    if chromium() is None or postgres.find_programs() is None:
        return "SKIPPED: it needs Chromium and PostgreSQL"
    environment.ensure([*environment.TEST_GROUPS, environment.BROWSER_GROUP])
    _run([PYTHON, "-m", "pytest", f"{BROWSER_TEST}[{way}]"])
    return "logged in once and replayed a task under /orbit/"


def first_task(python: Path, shop: Path) -> str:
    """Return the line that `manage.py orbit` prints for a task of `examples/shop`. It installs the server first."""
    settings = shop / "shop" / "settings.py"  # Only the development server installs itself.
    settings.write_text(settings.read_text().replace('{"NODE": {}}', "{}"))
    order = "from shop import models, tasks; order = models.Order.objects.create(email='a@b.com', total=50)"
    for arguments in (("migrate",), ("shell", "-c", f"{order}; tasks.confirm.enqueue(order.pk)")):
        _run([python, "manage.py", *arguments], folder=shop)
    return run_until_success(python, shop, "shop.tasks.confirm", clean_environ())


def celery_task(python: Path, shop: Path) -> str:
    """Return the same line for a Celery task. The `celery` command knows orbit:// only by the SDK's entry point."""
    task, environ = "shop.celery.welcome", clean_environ(DJANGO_SETTINGS_MODULE="shop.celery_settings")
    in_shop = partial(_run, environ=environ, folder=shop)
    in_shop([python, "manage.py", "migrate"])
    in_shop([python.with_name("celery"), "--app", "shop", "call", task, "--args", '["a@b.com"]'])
    return run_until_success(python, shop, task, environ)


def run_until_success(python: Path, shop: Path, task: str, environ: Mapping[str, str]) -> str:
    """Run `manage.py orbit` until it prints that the task has succeeded, and return that line."""
    with SHOP_LOG.open("wb") as log:
        orbit = subprocess.Popen([python, "manage.py", "orbit"], env=environ, cwd=shop, stdout=log, stderr=log)
    deadline = time.monotonic() + FIRST_TASK_SECONDS_MAX
    try:
        while orbit.poll() is None and time.monotonic() < deadline:
            time.sleep(0.5)
            for line in SHOP_LOG.read_text().splitlines():
                if task in line and " SUCCEEDED in " in line:
                    return line
    finally:
        orbit.terminate()
        orbit.wait()
    node_log = shop / ".orbit" / "node.log"
    if node_log.exists():  # it would be deleted with the temporary directory
        SHOP_LOG.write_bytes(node_log.read_bytes() + SHOP_LOG.read_bytes())
    raise StepFailed(f"{task} did not succeed", next_command="make dist", log=SHOP_LOG)


def installed_server(shop: Path, source: Source) -> Path:
    """Return the program that `manage.py orbit` installed, after checking where pip took it from."""
    records = shop.glob(".orbit/server-*/lib/python*/site-packages/orbit_server-*.dist-info/direct_url.json")
    origins = [json.loads(record.read_text())["url"] for record in records]
    if origins != [source.server_url]:
        raise StepFailed(f"the server came from {origins}, not from {source.server_url}", log=SHOP_LOG)
    [program] = shop.glob(".orbit/server-*/bin/orbit-server")
    return program


def load_commands(server: Path, folder: Path) -> list[str]:
    """Import every management command of the installed server and build its help. Return their names."""
    shell = ("shell", "--no-imports", "-c", LOAD_COMMANDS)
    return manage(debug_environ(), *shell, command=(server,), folder=folder, log=LOG).split()


def main_job(server: Path, python: Path, examples: Path) -> list[str]:
    """Set up a new node, then submit and run tasks through it. Return the examples' results."""
    credentials = examples / "credentials.json"
    settings = debug_environ(ORBIT_DATABASE_URL="sqlite:///orbit.sqlite3")
    orbit = partial(manage, settings, command=(server,), folder=examples, log=LOG)
    orbit("migrate", "--verbosity", "0")
    orbit(*bootstrap_command("demo", credentials), "--queue", "work")
    with Node(settings, command=(server,), folder=examples, log_name="dist-server.txt") as node:
        client = clean_environ(ORBIT_URL=node.url, ORBIT_CREDENTIALS_FILE=str(credentials))
        example = partial(_run, environ=client, folder=examples, seconds=EXAMPLE_SECONDS_MAX)
        if example([python, "priority.py"]).splitlines()[-2:] != EXPECTED_PRIORITY:
            raise StepFailed("priority.py printed an unexpected result", log=LOG)
        return [*EXPECTED_PRIORITY, *example([python, "batch.py"]).splitlines()]


if __name__ == "__main__":
    sys.exit(run_main(main))
