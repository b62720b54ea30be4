"""Runs a private nginx."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import eventually

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
needs_nginx = pytest.mark.skipif(NGINX is None, reason="needs nginx")

CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    {site}
}}
"""


@contextmanager
def running_nginx(folder: Path, site: str) -> Iterator[None]:
    """Serve `site`, which is the content of the `http` block."""
    config, log = folder / "nginx.conf", folder / "nginx.log"
    config.write_text(CONFIG.format(site=site))
    with log.open("w") as errors, subprocess.Popen([NGINX, "-p", folder, "-c", config], stderr=errors) as nginx:
        try:
            eventually((folder / "nginx.pid").exists, describe=log.read_text)  # written once it listens
            yield
        finally:
            nginx.kill()
