"""Reads and validates `OPTIONS["NODE"]`, derives the server's secrets, and hides them from Django's error reports.

Each process derives the server's secrets from the project's secret key, so no credential has to be distributed.

Django's error reports hide settings by their names, and would show `DATABASE_URL`. So each secret is replaced with a
`Secret`, a string whose `repr` hides it. That works with any exception reporter filter.
"""

import hmac
import ipaddress
import os
import re
import sys
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.signals import request_started
from django.utils.encoding import force_bytes

from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy

KEYS = ("DATABASE_URL", "BIND", "URL", "ALLOWED_HOSTS", "APPLICATION", "NAMESPACE", "SECRET_KEY", "SETTINGS", "PYTHON")
DEFAULT_PORT = 8470
DEFAULT_BIND = f"127.0.0.1:{DEFAULT_PORT}"
SECRET_KEY_LENGTH_MIN = 32
_RESERVED_SETTINGS = {
    "ORBIT_DATABASE_URL": 'use NODE["DATABASE_URL"]',
    "ORBIT_HTTP_ADDR": 'use NODE["BIND"]',
    "ORBIT_ALLOWED_HOSTS": 'use NODE["ALLOWED_HOSTS"]',
    "ORBIT_SECRET_KEY": 'use NODE["SECRET_KEY"]',
    "ORBIT_DEBUG": "a production node never runs in debug mode",
    "ORBIT_NODE_ID": "each instance needs its own, so set it in the environment",
}
_BIND = re.compile(r"(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[A-Za-z0-9._-]+)):(?P<port>[0-9]{1,5})")
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")

_SECRET_SUFFIXES = ("_URL", "_KEY", "_KEYS", "_TOKEN", "_OUTBOXES")


@dataclass(frozen=True)
class NodeOptions:
    """The values of `OPTIONS["NODE"]`. With `url` but no `database_url`, the servers run separately."""

    database_url: str = field(repr=False)
    host: str
    port: int
    url: str
    allowed_hosts: tuple[str, ...]
    application: str
    namespace: str
    policy: Policy
    secret_keys: tuple[bytes, ...] = field(repr=False)  # the current key, then the fallbacks
    server_settings: Mapping[str, str] = field(repr=False)
    python: Path | None  # None if the server is in the project's environment

    @property
    def name(self) -> str:
        return f"{self.application}/{self.namespace}"

    @property
    def is_derived(self) -> bool:
        return not self.database_url and not self.url

    @property
    def is_embedded(self) -> bool:
        return self.is_derived or bool(self.database_url)

    @property
    def tokens(self) -> list[str]:
        """The API tokens of the project's credential: the current one, and then one for each fallback key."""
        # Stored credentials depend on this derivation, so it cannot change.
        return [Secret(f"orbit_{_derive(key, f'token {self.name}')}") for key in self.secret_keys]

    @property
    def server_secret_key(self) -> str:
        return Secret(_derive(self.secret_keys[0], "server"))

    @property
    def old_server_secret_keys(self) -> list[str]:
        return [Secret(_derive(key, "server")) for key in self.secret_keys[1:]]

    @property
    def has_weak_key(self) -> bool:
        return _is_weak(self.secret_keys[0])

    @property
    def is_on_network(self) -> bool:
        """Whether other machines may be able to reach the server."""
        if not is_loopback(self.host):
            return True
        return bool(self.url) and not is_loopback(urlsplit(self.url).hostname or "")

    def credentials(self, url: str) -> Credentials:
        # Requests to a server's internal address bypass HTTP_PROXY, so that the proxy does not receive the token.
        return Credentials(url=url, token=self.tokens[0], policy=self.policy, use_proxy=url == self.url)


def node_options(options: Mapping[str, Any]) -> NodeOptions | None:
    """Parse NODE, or return None if it is not set. Errors show no secrets."""
    hide_secrets(options)
    node = options.get("NODE")
    if node is None:
        return None
    if not isinstance(node, Mapping):
        raise ConfigError('NODE must be a dictionary, such as {"DATABASE_URL": "mysql://user:password@host/name"}')
    unknown = sorted(map(str, node.keys() - set(KEYS)))
    if unknown:
        raise ConfigError(f"unknown keys in NODE: {', '.join(unknown)}. Valid keys are {', '.join(KEYS)}")
    conflicting = [name for name in ("URL", "CREDENTIALS_FILE", "CLIENT") if options.get(name)]
    if conflicting:
        raise ConfigError(f"NODE cannot be combined with {' or '.join(conflicting)} in OPTIONS")
    # An empty value usually comes from a missing variable. Treating it as unset would select another database.
    deciding_key = next((key for key in ("DATABASE_URL", "URL") if key in node), None)
    if deciding_key and not _text(node, deciding_key):
        raise ConfigError(
            f'NODE["{deciding_key}"] is empty. Give it a URL, or remove it to use the project\'s database'
        )
    host, port = _bind(_text(node, "BIND") or DEFAULT_BIND)
    parsed = NodeOptions(
        database_url=Secret(_absolute(_text(node, "DATABASE_URL"))),
        host=host,
        port=port,
        url=_url(Secret(_text(node, "URL"))),
        allowed_hosts=_allowed_hosts(node.get("ALLOWED_HOSTS", ())),
        application=_name(node, "APPLICATION", "django"),
        namespace=_name(node, "NAMESPACE", "production"),
        policy=_policy(options),
        secret_keys=_secret_keys(_text(node, "SECRET_KEY")),
        server_settings=_implied_settings(options) | _server_settings(node.get("SETTINGS", {})),
        python=_python(node.get("PYTHON")),
    )
    if parsed.has_weak_key and parsed.is_on_network:
        raise ConfigError(WEAK_KEY)
    return parsed


WEAK_KEY = (
    "NODE derives Orbit's credential from the secret key, which is insecure. Set SECRET_KEY or "
    f'NODE["SECRET_KEY"] to at least {SECRET_KEY_LENGTH_MIN} random characters, without the prefix django-insecure-'
)


def advice_to_start() -> str:
    uses_celery = any(app.startswith("orbit_sdk.contrib.celery") for app in settings.INSTALLED_APPS)
    return "start `celery worker` (or `manage.py orbit`)" if uses_celery else "start `manage.py orbit`"


def project_folder() -> Path:
    return Path(getattr(settings, "BASE_DIR", None) or Path.cwd())


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def _derive(key: bytes, purpose: str) -> str:
    return hmac.new(key, f"orbit node {purpose}".encode(), "sha256").hexdigest()


def _is_weak(key: bytes) -> bool:
    return len(key) < SECRET_KEY_LENGTH_MIN or key.startswith(b"django-insecure-")


def _secret_keys(own_key: str) -> tuple[bytes, ...]:
    if own_key:
        return (own_key.encode(),)
    fallbacks = [force_bytes(key) for key in settings.SECRET_KEY_FALLBACKS]
    # The server accepts the token of each fallback, so a weak one would give it a token that can be guessed.
    return force_bytes(settings.SECRET_KEY), *(key for key in fallbacks if not _is_weak(key))


def _text(node: Mapping[str, Any], key: str) -> str:
    value = node.get(key)
    if value is not None and (not isinstance(value, str) or "\0" in value):
        raise ConfigError(f'NODE["{key}"] must be a string without NUL characters')
    return (value or "").strip()


def _name(node: Mapping[str, Any], key: str, default: str) -> str:
    name = _text(node, key) or default
    if not _NAME.fullmatch(name):
        raise ConfigError(f'NODE["{key}"] must be 1 to 64 letters, digits, dots, hyphens or underscores, not {name!r}')
    return name


def _absolute(database_url: str) -> str:
    """Make a relative SQLite path start at the project's folder, whatever the working directory is."""
    scheme, _, path = database_url.partition(":///")
    is_relative_file = scheme.lower() == "sqlite" and path not in ("", ":memory:") and not path.startswith("/")
    return f"sqlite:///{project_folder().absolute()}/{path}" if is_relative_file else database_url


def _python(given: object) -> Path | None:
    # Links are not followed, because the Python of a virtual environment is a link that leads out of it.
    if given is None:
        return None
    text = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not isinstance(text, str) or "\0" in text or not os.path.dirname(text):
        raise ConfigError(f'NODE["PYTHON"] must be a path, such as ".orbit-server/bin/python", not {given!r}')
    return project_folder().absolute() / os.path.expanduser(text)


def _bind(text: str) -> tuple[str, int]:
    match = _BIND.fullmatch(text)
    if match is None or int(match["port"]) > 65_535:
        raise ConfigError(f'NODE["BIND"] must be a host and a port, such as 0.0.0.0:8470, not {text!r}')
    return match["ipv6"] or match["host"], int(match["port"])


def _url(text: str) -> str:
    try:
        # `Credentials` validates and normalizes the URL.
        return Credentials(url=text, token="unused").url if text else ""  # noqa: S106
    except ConfigError:
        rule = "must be an http or https URL, such as https://orbit.example.com"
        raise ConfigError(f'NODE["URL"] {rule}. The URL of a database belongs in NODE["DATABASE_URL"]') from None


def _allowed_hosts(hosts: object) -> tuple[str, ...]:
    if not isinstance(hosts, list | tuple) or not all(isinstance(host, str) and host.isprintable() for host in hosts):
        raise ConfigError('NODE["ALLOWED_HOSTS"] must be a list of host names')
    return tuple(hosts)


def _policy(options: Mapping[str, Any]) -> Policy:
    try:
        return Policy(str(options.get("POLICY") or Policy.AGED).strip().upper())
    except ValueError:
        raise ConfigError(f"POLICY must be AGED or STRICT, not {options['POLICY']!r}") from None


def _implied_settings(options: Mapping[str, Any]) -> dict[str, str]:
    return {"ORBIT_DATABASE_NOTIFY": "0"} if options.get("NOTIFY") is False else {}


def _server_settings(given: object) -> dict[str, str]:
    if not isinstance(given, Mapping):
        raise ConfigError('NODE["SETTINGS"] must be a dictionary, such as {"ORBIT_RETAIN_TASKS": 7}')
    texts: dict[str, str] = {}
    for name, value in given.items():
        if not isinstance(name, str) or not re.fullmatch(r"ORBIT_[A-Z_]+", name):
            raise ConfigError(f'NODE["SETTINGS"]: {name!r} is not the name of a server setting, such as ORBIT_LEASE_MS')
        if name in _RESERVED_SETTINGS:
            raise ConfigError(f'NODE["SETTINGS"] cannot contain {name}: {_RESERVED_SETTINGS[name]}')
        if not isinstance(value, str | int) or "\0" in str(value):
            raise ConfigError(f'NODE["SETTINGS"]["{name}"] must be a string, an integer or a boolean')
        texts[name] = Secret(int(value) if isinstance(value, bool) else value)
    return texts


def hide_secret_settings() -> None:
    """Hide the secrets in TASKS, and the settings and environment variables that contain them."""
    tasks = getattr(settings, "TASKS", None)
    backends = tasks.values() if isinstance(tasks, Mapping) else ()
    secrets: list[Secret] = []
    for backend in backends:
        if isinstance(backend, Mapping):
            secrets += hide_secrets(backend.get("OPTIONS"))
    _hide_in_other_settings(secrets)
    _hide_in_requests(secrets)


def _hide_in_other_settings(secrets: list[Secret]) -> None:
    module = sys.modules.get(getattr(settings, "SETTINGS_MODULE", None) or "")
    module_settings = vars(module) if module else {}
    for name, value in module_settings.items():
        if name.isupper() and _contains(value, secrets) and getattr(settings, name, None) == value:
            setattr(settings, name, Secret(value))


def _hide_in_requests(secrets: list[Secret]) -> None:
    variables = [
        name
        for name, value in os.environ.items()
        if _contains(value, secrets) or (name.startswith("ORBIT_") and _is_secret(name, value))
    ]

    def hide_variables(environ: MutableMapping[str, object] | None = None, **kwargs: object) -> None:
        """Hide the variables in `request.META`, into which `runserver` and other servers copy the environment."""
        for name in variables:
            if environ is not None and isinstance(environ.get(name), str):
                environ[name] = Secret(environ[name])

    if variables:
        request_started.connect(hide_variables, weak=False, dispatch_uid=__name__)


def hide_secrets(options: object) -> list[Secret]:
    """Replace the secrets in place, and return them. `options` may be invalid."""
    if not isinstance(options, MutableMapping):
        return []
    return [secret for name in ("NODE", "URL", "LOGIN_KEY") if name in options for secret in _hide(options, name)]


def _hide(container: MutableMapping[object, object], name: object) -> list[Secret]:
    value = container[name]
    if isinstance(value, Mapping):
        members = value if isinstance(value, MutableMapping) else dict(value)
        container[name] = members
        return [secret for member in list(members) for secret in _hide(members, member)]
    if isinstance(value, str) and _is_secret(str(name), value):
        secret = container[name] = Secret(value)
        return [secret]
    return []


def _is_secret(name: str, value: str) -> bool:
    # An "@" may follow a password in a URL.
    return "@" in value or (bool(value) and name.endswith(_SECRET_SUFFIXES))


def _contains(value: object, secrets: list[Secret]) -> bool:
    # `isinstance` would evaluate a lazy setting.
    return type(value) is str and any(secret in value for secret in secrets)
