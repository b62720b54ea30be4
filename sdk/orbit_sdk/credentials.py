"""Finds the URL, the bearer token and the names of queues, from arguments, environment or a credentials file.

The token never appears in `repr`, in messages or in logs.
"""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.jsoncodec import InvalidJson, decode
from orbit_sdk.names import Id, is_id
from orbit_sdk.states import Policy
from orbit_sdk.typed_json import Misfit, Model, read

URL_VARIABLE = "ORBIT_URL"
TOKEN_VARIABLE = "ORBIT_TOKEN"  # noqa: S105 (the name of a variable)
FILE_VARIABLE = "ORBIT_CREDENTIALS_FILE"

_TOKEN = re.compile(r"[\x21-\x7e]+", re.ASCII)


class QueueNames(dict[str, str]):
    """Names of queues with their ids. `ask` is called to look up a name that is missing."""

    def __init__(self, known: Mapping[str, str], ask: Callable[[str], Mapping[str, str]]) -> None:
        super().__init__(known)
        self.ask = ask

    def __missing__(self, name: str) -> str:
        if not is_id(name):
            self.update(self.ask(name))
        return dict(self)[name]

    def __reduce__(self) -> Any:
        """Pickled for a handler's process as a plain dict, without `ask`."""
        return dict, (dict(self),)


@dataclass(frozen=True)
class _File(Model):
    """What `orbit_bootstrap` and `orbit_credential` write."""

    token: str = field(repr=False)
    url: str | None = None
    queues: Mapping[str, Id] = field(default_factory=dict)
    policy: Policy | None = None
    application_id: str | None = None
    namespace_id: str | None = None
    credential_id: str | None = None
    actions: tuple[str, ...] = ()


@dataclass(frozen=True)
class Credentials:
    """One credential of one namespace.

    `queues` maps names to ids, `policy` is that of the namespace; both are known only from a credentials file. `path`
    is that file: a worker reads it again when the token is refused, so that a rotated token is taken up.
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

    def __post_init__(self) -> None:
        if not self.url.startswith(("http://", "https://")):
            raise ConfigError(f"the URL must begin with http:// or https://, not {self.url!r}")
        if _TOKEN.fullmatch(self.token) is None:
            raise ConfigError("the token must be printable ASCII without blanks (it is not shown here)")
        object.__setattr__(self, "url", self.url.rstrip("/"))

    def queue_id(self, queue: str, *, place: str = "queue") -> str:
        """The id of a queue given by name or id. Raises InvalidRequest for a name that the credentials file lacks."""
        with suppress(KeyError):
            return self.queues[queue]
        if is_id(queue):
            return queue
        if not self.queues:
            raise InvalidRequest(place, f"{queue!r} is not a queue id, and names need a credentials file")
        known = ", ".join(sorted(self.queues))
        raise InvalidRequest(place, f"{queue!r} is neither a queue id nor one of the names known here: {known}")

    def queue_name(self, queue_id: str) -> str:
        """The name of a queue, or its id where the name is not known."""
        return next((name for name, known in self.queues.items() if known == queue_id), queue_id)

    def with_queues(self, queues: Mapping[str, str]) -> Self:
        """The same credential with more names of queues."""
        known = {**self.queues, **queues}
        if isinstance(self.queues, QueueNames):
            known = QueueNames(known, self.queues.ask)
        return replace(self, queues=known)

    @classmethod
    def from_file(cls, path: str | os.PathLike[str], *, url: str | None = None) -> Self:
        """What `orbit_bootstrap` and `orbit_credential` write. `url` beats the one in the file; one of them is needed.

        Raises ConfigError, naming the file and what is wrong with it.
        """
        place = Path(path)
        try:
            file: _File = read(_File, decode(place.read_bytes()), "it")
        except OSError as error:
            raise ConfigError(f"the credentials file {place} cannot be read: {error.strerror}") from None
        except (InvalidJson, Misfit) as error:
            raise ConfigError(f"the credentials file {place}: {error}") from None
        if not (address := url or file.url):
            raise ConfigError(f"set {URL_VARIABLE}: the credentials file {place} names no url")
        return cls(**{**vars(file), "url": address, "path": place})

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None) -> Self:
        """`ORBIT_URL` with `ORBIT_CREDENTIALS_FILE` or `ORBIT_TOKEN` (the file wins; its own url is used if ORBIT_URL
        is unset). Raises ConfigError, naming the variable that is missing."""
        values = os.environ if environ is None else environ
        url = values.get(URL_VARIABLE)
        if values.get(FILE_VARIABLE):
            return cls.from_file(values[FILE_VARIABLE], url=url)
        if not values.get(TOKEN_VARIABLE):
            raise ConfigError(f"set {FILE_VARIABLE} (or {TOKEN_VARIABLE})")
        if not url:
            raise ConfigError(f"set {URL_VARIABLE}")
        return cls(url=url, token=values[TOKEN_VARIABLE])

    def read_again(self) -> Self:
        """The credentials as their file says now; the same ones if there is no file or it cannot be read."""
        if self.path is None:
            return self
        try:
            fresh = self.from_file(self.path, url=self.url)
        except ConfigError:
            return self
        return fresh.with_queues({**self.queues, **fresh.queues})
