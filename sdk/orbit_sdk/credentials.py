"""Finds the URL, the bearer token and the names of queues, from arguments, environment or a credentials file.

The token never appears in `repr`, in messages or in logs.
"""

import logging
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Self, cast
from urllib.parse import urlsplit

from orbit_sdk.encoding.jsoncodec import InvalidJson, parse_document
from orbit_sdk.encoding.names import Id, is_id
from orbit_sdk.encoding.redaction import HiddenFrames, Secret
from orbit_sdk.encoding.typed_json import Model, ReadBy, TypeMismatch, read
from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.states import Policy

URL_VARIABLE = "ORBIT_URL"
TOKEN_VARIABLE = "ORBIT_TOKEN"  # noqa: S105 (the name of a variable)
FILE_VARIABLE = "ORBIT_CREDENTIALS_FILE"

_log = logging.getLogger("orbit_sdk.credentials")
_TOKEN = re.compile(r"[\x21-\x7e]+", re.ASCII)

FindCredentials = Callable[[], "Credentials | None"]
_find_in_project: FindCredentials | None = None


def register_project(find: FindCredentials | None) -> FindCredentials | None:
    """Set the function that finds a Django project's own credentials, and return the previous one.

    The Django app calls this, so that this module does not import the app.
    """
    global _find_in_project
    previous, _find_in_project = _find_in_project, find
    return previous


class LookupDenied(KeyError):
    """A queue name is not known, and the credential may not list queues."""


class UnknownQueue(InvalidRequest):
    """The credentials do not list a queue with this name. A client responds by looking the name up."""

    def __init__(self, field: str, reason: str, queue: str) -> None:
        super().__init__(field, reason)
        self.queue = queue


class QueueNames(dict[str, str]):
    """Names of queues with their ids. `lookup` resolves a name that is missing, and can raise LookupDenied."""

    def __init__(self, known: Mapping[str, str], lookup: Callable[[str], Mapping[str, str]]) -> None:
        super().__init__(known)
        self.lookup = lookup

    def __missing__(self, name: str) -> str:
        if not is_id(name):
            self.update(self.lookup(name))
        return dict(self)[name]  # The plain copy raises KeyError, where `self` would call this method again.

    def __reduce__(self) -> Any:
        """Pickle it as a plain dict, without `lookup`, for a handler's child process."""
        return dict, (dict(self),)


def _trimmed(value: str | None) -> str:
    """Remove what files leave around a value: spaces, line ends (CRLF in an `.env` file) and a byte order mark."""
    return (value or "").strip(" \t\r\n\u00a0\ufeff")


def _variable(environ: Mapping[str, str] | None, name: str) -> str:
    return _trimmed((os.environ if environ is None else environ).get(name))


def _checked_url(text: str) -> str:
    scheme, separator, rest = _trimmed(text).partition("://")
    if not separator or scheme.lower() not in ("http", "https"):
        raise ConfigError(f"the URL must begin with http:// or https://, not {text!r}")
    url = f"{scheme.lower()}://{rest}".rstrip("/")
    if not url.isprintable():
        character = next(character for character in url if not character.isprintable())
        raise ConfigError(f"the URL contains the unprintable character {character!r}")
    if "?" in url or "#" in url:
        raise ConfigError("the URL must not contain ? or #")
    if not _has_valid_address(url):
        raise ConfigError("the URL needs a valid host and port, such as http://127.0.0.1:8080")
    return url


def _has_valid_address(url: str) -> bool:
    try:
        parts = urlsplit(url)
        host = (parts.hostname or "").encode("idna")
        return bool(host) and b" " not in host and parts.port != 0
    except ValueError:
        return False


def _policy_in_any_case(value: Any) -> Any:
    return read(Policy, value.upper() if isinstance(value, str) else value, "")


@dataclass(frozen=True)
class _File(Model):
    """The contents of a credentials file, as written by `orbit_bootstrap` and `orbit_credential`."""

    token: str = field(repr=False)
    url: str | None = None
    queues: Mapping[str, Id] = field(default_factory=dict)
    policy: Annotated[Policy | None, ReadBy(_policy_in_any_case)] = None
    application_id: str | None = None
    namespace_id: str | None = None
    credential_id: str | None = None
    actions: tuple[str, ...] = ()


@dataclass(frozen=True)
class Credentials:
    """One credential of one namespace.

    `queues` maps names to ids, and `policy` is that of the namespace; both come from a credentials file. `path`
    is that file: workers and clients read it again when the token is refused, to pick up a rotated token.
    With `use_proxy=False`, connections ignore `HTTP_PROXY` and the related variables.
    """

    url: str
    token: str = field(repr=False)
    queues: Mapping[str, str] = field(default_factory=dict)
    policy: Policy | None = None
    application_id: str | None = None
    namespace_id: str | None = None
    credential_id: str | None = None
    actions: tuple[str, ...] = ()
    path: Path | None = None
    use_proxy: bool = True

    def __post_init__(self) -> None:
        object.__setattr__(self, "url", _checked_url(self.url))
        object.__setattr__(self, "token", Secret(_trimmed(self.token)))
        if self.token.startswith(("'", '"')):  # `docker run --env-file` keeps the quotation marks around a value.
            raise ConfigError("the token must not be in quotation marks")
        if _TOKEN.fullmatch(self.token) is None:
            raise ConfigError("the token must be printable ASCII without spaces (it is not shown here)")

    def queue_id(self, queue: str, *, place: str = "queue") -> str:
        """The id of a queue given by name or id. Raises InvalidRequest for an unknown name.

        `place` is the field that the error names.
        """
        try:
            return self.queues[queue]
        except LookupDenied as denied:
            raise self.lookup_denied(queue, place=place) from denied
        except KeyError:
            if is_id(queue):
                return queue
        reason = f"{queue!r} is not a queue id or a known queue name; known names: {self._known_names}"
        # UnknownQueue makes a client look the name up. That is pointless if `QueueNames` has just done so.
        was_looked_up = isinstance(self.queues, QueueNames)
        if was_looked_up or not isinstance(queue, str):
            raise InvalidRequest(place, reason)
        raise UnknownQueue(place, reason, queue)

    def lookup_denied(self, queue: str, *, place: str) -> InvalidRequest:
        """Return the error for a queue name that this credential may not look up."""
        reason = (
            f"{queue!r} cannot be looked up, because the credential lacks the permission queues:read. "
            f"Use a credential that has it, or pass the queue's id; known names: {self._known_names}"
        )
        return InvalidRequest(place, reason)

    @property
    def _known_names(self) -> str:
        return ", ".join(sorted(self.queues)) or "none"

    def queue_name(self, queue_id: str) -> str:
        """The name of a queue, or its id where the name is not known."""
        return next((name for name, known in self.queues.items() if known == queue_id), queue_id)

    def with_queues(self, queues: Mapping[str, str]) -> Self:
        """Return a copy with additional queue names."""
        all_queues = {**self.queues, **queues}
        if isinstance(self.queues, QueueNames):
            all_queues = QueueNames(all_queues, self.queues.lookup)
        return replace(self, queues=all_queues)

    @classmethod
    def from_file(cls, path: str | os.PathLike[str], *, url: str | None = None) -> Self:
        """Read a credentials file. `url` overrides the URL in the file, and is required if the file has none.

        Raises ConfigError, naming the file and what is wrong with it.
        """
        place = Path(os.path.expanduser(path))  # no shell expands the ~ in a settings or `.env` file
        try:
            with HiddenFrames():  # An error report must not show the parser's variables, which have the token.
                file: _File = read(_File, parse_document(place.read_bytes()), "")
        except OSError as error:
            raise ConfigError(f"the credentials file {place} cannot be read: {error.strerror}") from None
        except (InvalidJson, TypeMismatch) as error:
            raise ConfigError(f"the credentials file {place}: {str(error).removeprefix('.')}") from None
        address = _trimmed(url) or file.url
        if not address:
            raise ConfigError(f"set {URL_VARIABLE}: the credentials file {place} contains no url")
        return cls(**{**vars(file), "token": Secret(file.token), "url": address, "path": place})

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None) -> Self:
        """Read `ORBIT_URL` and either `ORBIT_CREDENTIALS_FILE` (preferred) or `ORBIT_TOKEN`.

        If `ORBIT_URL` is unset, the file's URL is used. Without a file or a token, a Django project gets the
        credentials of its own server, unless `environ` is given. Raises ConfigError, naming the missing variable.
        """
        url, path = _variable(environ, URL_VARIABLE), _variable(environ, FILE_VARIABLE)
        token = Secret(_variable(environ, TOKEN_VARIABLE))
        if path:
            return cls.from_file(path, url=url)
        if not token:
            project_credentials = _find_in_project() if _find_in_project and environ is None else None
            # If ORBIT_URL names another server, the credential for that server is missing. The project's own credential
            # is no substitute.
            if project_credentials is not None and (not url or _checked_url(url) == project_credentials.url):
                return cast(Self, project_credentials)
            raise ConfigError(f"set {FILE_VARIABLE} (or {TOKEN_VARIABLE})")
        if not url:
            raise ConfigError(f"set {URL_VARIABLE}")
        return cls(url=url, token=token)

    def read_again(self) -> Self:
        """Read the credentials file again. Return these credentials if it is missing, invalid or of another namespace.

        The URL, `use_proxy` and the queue names that are already known are kept.
        """
        if self.path is None or not os.path.isfile(self.path):  # Reading a pipe again could block.
            return self
        try:
            fresh = self.from_file(self.path, url=self.url)
        except ConfigError as error:
            _log.error("the token cannot be renewed: %s", error)
            return self
        if self._has_other_namespace_than(fresh):
            # Queue ids and idempotency keys belong to one namespace, so work in progress cannot move to another.
            _log.error("the credentials file %s belongs to another namespace; restart to use it", self.path)
            return self
        return replace(
            fresh,
            queues=self.with_queues(fresh.queues).queues,
            namespace_id=fresh.namespace_id or self.namespace_id,
            use_proxy=self.use_proxy,
        )

    def _has_other_namespace_than(self, other: Self) -> bool:
        """Compare the namespaces, or the queue ids if one of the files was written by hand and lacks `namespace_id`."""
        if self.namespace_id and other.namespace_id:
            return self.namespace_id != other.namespace_id
        return any(self.queues.get(name, queue_id) != queue_id for name, queue_id in other.queues.items())
