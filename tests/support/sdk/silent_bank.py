"""Work with an unknown outcome. A handler's child process can import this module, because it needs no Django."""

from typing import NoReturn

from orbit_sdk import Unknown


def time_out(*args: object, **kwargs: object) -> NoReturn:
    raise Unknown("the bank did not answer")
