"""A library that programs import lazily, so that a new worker process has not loaded its exception."""


class Declined(Exception):
    pass
