"""A project generated from cookiecutter-django, with its own pins and production settings, to which Orbit is added."""

import os
import secrets
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.certificates import CertificateAuthority
from tests.support.server import free_port
from tools.dist import TEMPLATE_VARIABLE, isolated_environ

TEMPLATE_URL = "https://github.com/cookiecutter/cookiecutter-django.git"
TEMPLATE_COMMIT = "7f6f7e65cfe5274b917fd5b443b28af95262f1e5"
TEMPLATE_PYTHON = "3.14"  # The template requires exactly this version, so `generate` replaces it.
TOOLS = ("cookiecutter==2.7.1", "uv==0.14.0")  # The template's hook locks the project's pins with uv.
ANSWERS = (
    *("project_name=Shop", "username_type=email", "rest_api=DRF", "use_whitenoise=y"),
    *("use_docker=n", "cloud_provider=None", "mail_service=Other SMTP"),
)
SETTINGS = """
INSTALLED_APPS += ["orbit_sdk.contrib.django"]
TASKS = {{"default": {{"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {{"NODE": {node!r}}}}}}}
"""
WITHOUT_REDIS_AND_SMTP = """
CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
URLS = 'urlpatterns += [path("orbit/", include("orbit_sdk.contrib.django.urls"))]\n'


class CookiecutterProject:
    """Its programs write to the test's output, which pytest shows after a failure."""

    def __init__(self, parent: Path, database_url: str) -> None:
        self.folder = parent / "shop"
        self.python = self.folder / ".venv" / "bin" / "python"
        self._tools = parent / "tools"
        self._environ = isolated_environ(os.environ)
        self._environ |= {
            "PATH": f"{self._tools / 'bin'}{os.pathsep}{self._environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "UV_PYTHON": sys.executable,
            "UV_PYTHON_DOWNLOADS": "never",
            "CFLAGS": "-O0",  # The project compiles psycopg.
            "DATABASE_URL": database_url,
            "DJANGO_SETTINGS_MODULE": "config.settings.production",
            "DJANGO_SECRET_KEY": secrets.token_urlsafe(48),
            "DJANGO_ADMIN_URL": "back-office/",
            "DJANGO_ALLOWED_HOSTS": "127.0.0.1",
        }

    def generate(self) -> None:
        template = self.folder.with_name("template")
        self.folder.mkdir()
        self.run(sys.executable, "-m", "venv", "--without-pip", self._tools)
        self.run(sys.executable, "-m", "pip", "--python", self._tools, "install", "--no-input", "--no-compile", *TOOLS)
        self.run("git", "clone", "--no-checkout", os.environ.get(TEMPLATE_VARIABLE) or TEMPLATE_URL, template)
        self.run("git", "-C", template, "checkout", "--quiet", TEMPLATE_COMMIT)
        for name in ("pyproject.toml", ".python-version"):
            file = template / "{{cookiecutter.project_slug}}" / name
            file.write_text(file.read_text().replace(TEMPLATE_PYTHON, sysconfig.get_python_version()))
        config = self.folder.with_name("cookiecutter.yaml")
        config.write_text(f"replay_dir: {self._tools}\n")
        options = ("--no-input", "--overwrite-if-exists", "--output-dir=..", f"--config-file={config}")
        self.run("cookiecutter", *options, template, *ANSWERS)
        self.append("config/settings/production.py", WITHOUT_REDIS_AND_SMTP)

    def add_orbit(self, requirements: list[str], **node: str) -> None:
        self.run("uv", "add", "--no-sync", *requirements)
        self.run("uv", "sync", "--locked", "--no-dev")
        self.append("config/settings/production.py", SETTINGS.format(node={"BIND": f"127.0.0.1:{free_port()}", **node}))
        self.append("config/urls.py", URLS)

    def append(self, name: str, text: str) -> None:
        with (self.folder / name).open("a") as file:
            file.write(text)

    def manage(self, *arguments: str) -> None:
        self.run(self.python, "manage.py", *arguments)

    def run(self, *command: str | Path) -> None:
        subprocess.run(command, cwd=self.folder, env=self._environ, stdin=subprocess.DEVNULL, check=True)

    @contextmanager
    def running(self, *arguments: str, **options) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen([self.python, *arguments], cwd=self.folder, env=self._environ, **options) as process:
            try:
                yield process
            finally:
                process.terminate()

    @contextmanager
    def gunicorn(self) -> Iterator[str]:
        """Serve the project over TLS, which its cookies require, and yield its URL."""
        issued = CertificateAuthority(self.folder.parent).issue("127.0.0.1")
        tls = (f"--certfile={issued.certificate}", f"--keyfile={issued.key}")
        command = ("-m", "gunicorn", "config.wsgi", "--workers=2", "--threads=4", "--preload", "--no-control-socket")
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            self.running(*command, *tls, f"--bind=fd://{listener.fileno()}", pass_fds=[listener.fileno()]),
        ):
            yield f"https://127.0.0.1:{listener.getsockname()[1]}"
