"""Recognizes the environment variables that container platforms set."""

import re
import secrets
from collections.abc import Mapping

_LINK_SCHEMES = ("tcp://", "udp://", "sctp://")
_LINK_SUFFIX = re.compile(r"PORT(_\d+_(TCP|UDP|SCTP)\w*)?|SERVICE_(HOST|PORT\w*)|NAME|ENV_.+")
_CLOUD_RUN_NAMES = ("K_SERVICE", "CLOUD_RUN_WORKER_POOL", "CLOUD_RUN_JOB")


def service_links(environ: Mapping[str, str]) -> set[str]:
    """The variables that describe a Kubernetes service or a linked Docker container, such as one named `orbit-db`.

    Their names can begin with `ORBIT_`, but they must not be reported as unknown settings. A service is recognized by
    a variable such as `ORBIT_DB_PORT=tcp://10.0.0.1:3306`, which also gives the prefix of its other variables.
    """
    ports = [name for name, value in environ.items() if name.endswith("_PORT") and value.startswith(_LINK_SCHEMES)]
    prefixes = {name.removesuffix("PORT") for name in ports}
    return {name for name in environ if _is_link_variable(name, prefixes)}


def _is_link_variable(name: str, prefixes: set[str]) -> bool:
    """Whether the name is one of the prefixes followed by a known suffix. Any underscore may end the prefix."""
    splits = [underscore.end() for underscore in re.finditer("_", name)]
    return any(name[:split] in prefixes and _LINK_SUFFIX.fullmatch(name, split) for split in splits)


def instance_name(environ: Mapping[str, str]) -> str | None:
    """Returns a new random node name on Cloud Run, where all containers have the same host name. None elsewhere."""
    service = next((environ[name] for name in _CLOUD_RUN_NAMES if environ.get(name)), None)
    # A node id has at most 64 characters.
    return service and f"{service[:40]}/{secrets.token_hex(6)}"
