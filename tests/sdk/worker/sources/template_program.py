# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
# ruff: noqa: F403, F405
import atexit
import logging
import os
import tempfile
import time
from functools import partial
from logging.handlers import *
from multiprocessing import Pipe
from orbit_sdk.worker.running.system.template import Template


def evaluate(code, pipe):
    exec(code, globals())


def in_child(code):
    child = template.start(partial(evaluate, code), Pipe()[0])
    child.join()
    assert child.exitcode == 0
