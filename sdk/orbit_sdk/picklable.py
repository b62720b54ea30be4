"""Lets exceptions cross process boundaries, as in `multiprocessing` and Django's parallel test runner.

Stored pickles, such as those in a Celery result backend, name `orbit_sdk.picklable._without_init`. It cannot move.
"""

from typing import Any


class PicklableException(BaseException):
    """An exception that is unpickled without a call of its constructor.

    By default, unpickling calls the class with `args`. That fails if the constructor builds the message itself.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return _without_init, (type(self), self.args), vars(self)


def _without_init(kind: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    error = kind.__new__(kind)
    error.args = args
    return error
