"""The template for handlers with `process=True`, which loads the program once for all of their children.

A worker can start in a program that already has threads and connections, so this template is spawned instead of being
a copy of the worker. If it cannot fork safely, each child is spawned and loads the program itself.
"""

import os
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from multiprocessing.connection import Connection, Pipe

from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.handling.handlers import Handler
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.reporting.json_output import inherit_json_output
from orbit_sdk.worker.running import pool
from orbit_sdk.worker.running.children import NotStarted, Process, spawn
from orbit_sdk.worker.running.django_project import close_before_fork
from orbit_sdk.worker.running.processes import PreparedCall
from orbit_sdk.worker.running.system.forks import detach_on_fork
from orbit_sdk.worker.running.system.template import (
    EXIT_SECONDS,
    Forker,
    Target,
    TemplateLink,
    prepare_to_fork,
    unshareable_resource,
)


class SpawnedTemplate:
    """Starts children by forking them from the template, which it starts again if it has died.

    `handlers` returns the handlers whose modules the template imports.
    """

    def __init__(self, handlers: Callable[[], list[Handler]]) -> None:
        self._handlers = handlers
        self._can_fork = sys.platform == "linux"
        self._is_closed = False
        self._loading = threading.Lock()
        self._process: Process | None = None
        self._link: TemplateLink | None = None

    def prepare(self) -> Future[None]:
        """Start the template in a thread if a handler needs it, so that no task's timeout includes the loading."""
        prepared: Future[None] = Future()

        def load() -> None:
            try:
                self._current_link()
            finally:
                prepared.set_result(None)

        if self._handlers():
            threading.Thread(target=load, name="orbit-template", daemon=True).start()
        else:
            prepared.set_result(None)
        return prepared

    def start(self, target: Target, pipe: Connection) -> Process:
        link = self._current_link()
        if self._is_closed:
            raise NotStarted("the worker is shutting down")
        return spawn(target, pipe) if link is None else link.start(target, pipe)

    def close(self) -> None:
        self._is_closed = True
        while not self._loading.acquire(timeout=0.05):
            if (process := self._process) is not None:
                process.kill()  # This ends the wait for it to load.
        try:
            self._end()
        finally:
            self._loading.release()

    def _current_link(self) -> TemplateLink | None:
        """Return the link to the template, starting one if necessary. None means that children must be spawned."""
        with self._loading:
            is_running = self._link is not None and self._link.is_alive
            if self._can_fork and not is_running and not self._is_closed:
                self._end()
                obstacle = self._load()
                if obstacle is not None and not self._is_closed:
                    logger.info("each child process loads the program itself, because %s", obstacle)
                    self._can_fork = False
                    self._end()
            return self._link

    def _load(self) -> str | None:
        """Start the template and wait for it. Return the reason if it cannot fork."""
        try:
            pipe, template_end = Pipe()
            detach_on_fork(pipe)
            with pipe:
                with template_end:
                    self._process = spawn(_run_template, template_end)
                pipe.send([handler.function for handler in self._handlers()])
                if not pipe.poll(pool.START_SECONDS_MAX):
                    self._process.kill()
                    return f"the template was not ready within {pool.START_SECONDS_MAX:g} s"
                obstacle: str | None = pipe.recv()
                if obstacle is None:
                    self._link = TemplateLink(_socket_of(pipe))
                return obstacle
        except (EOFError, OSError) as error:
            return f"the template did not start: {error!r}"

    def _end(self) -> None:
        link, self._link = self._link, None
        process, self._process = self._process, None
        if link is not None:
            link.disconnect()
        if process is not None:
            process.join(EXIT_SECONDS)
            process.kill()
            process.join(EXIT_SECONDS)


def _run_template(pipe: Connection) -> bool:
    """The template's main function. Like every `Target`, it returns whether its worker is stopping."""
    obstacle = _load_program(pipe)
    with pipe:
        pipe.send(obstacle)
        requests = _socket_of(pipe)
    with requests:
        if obstacle is None:
            # SIGTERM is not forwarded. A service manager signals every process, and a program that calls `Worker.stop`
            # for each signal would cut its drain short.
            Forker(requests, keeps_exit_handlers=True).run()
    return True


def _load_program(pipe: Connection) -> str | None:
    """Import the handlers and their Django project. Return the reason if this process cannot fork afterwards."""
    inherit_json_output()
    try:
        for function in pipe.recv():  # Unpickling a function imports its module.
            if isinstance(function, PreparedCall):
                function.load()
        if is_in_a_django_project():
            close_before_fork()
        prepare_to_fork()
        resource = unshareable_resource(apart_from=pipe.fileno())
    except BaseException as error:  # A module can raise anything. Its task reports the error from a spawned child.
        return f"the template could not load it: {error!r}"
    return None if resource is None else f"loading it leaves {resource} behind, which forked children cannot share"


def _socket_of(pipe: Connection) -> socket.socket:
    return socket.socket(fileno=os.dup(pipe.fileno()))
