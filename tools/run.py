"""`make run`: sets up like the demo, then runs a node and prints a one-time login link for the admin site."""

import contextlib
import platform
import sys

from tools.demo import DATABASE_URL, SETUP_LOG, set_up, start
from tools.environment import RUN_GROUPS, ensure_step, own_settings
from tools.node import Node, debug_environ, manage
from tools.steps import Steps, run_main

USUAL_PORT = 8080


def wanted_port(environ: dict[str, str]) -> int:
    """The port in ORBIT_HTTP_ADDR. The node always listens on the loopback address, because it runs in debug mode."""
    port = environ.get("ORBIT_HTTP_ADDR", "").strip().rpartition(":")[2]
    return int(port) if port.isdecimal() else USUAL_PORT


def main() -> None:
    environ = debug_environ(ORBIT_DATABASE_URL=DATABASE_URL) | own_settings()  # which the demo ignores
    steps = Steps(f"Orbit · Python {platform.python_version()}", 4)
    ensure_step(steps, RUN_GROUPS)
    set_up(steps, environ)
    with contextlib.ExitStack() as stack:
        node = start(steps, stack, Node(environ, port=wanted_port(environ)))
        cause = "the one-time login link could not be created"
        link = manage(environ, "orbit_login_link", "--url", node.url, log=SETUP_LOG, cause=cause)
        print(f" Admin:  {link.strip()}")
        print("         (logs you in once, within 10 minutes, from this machine only)")
        print(f" API:    {node.url}/docs/ · credential: var/demo.credentials.json")
        with contextlib.suppress(KeyboardInterrupt):
            print(" Ctrl-C ends it.", flush=True)
            node.process.wait()
    print("\nstopped; nothing is left running", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(run_main(main))
