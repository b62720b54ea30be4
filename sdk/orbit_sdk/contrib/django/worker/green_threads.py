"""Detects the monkey patches of gevent and eventlet, which can crash or block a worker in obscure ways."""

import sys

# Each library answers only for names that it knows, and they name threads differently.
_MODULES = ("thread", "threading", "socket", "select", "subprocess", "os")
_QUERIES = {"gevent": ("gevent.monkey", "is_module_patched"), "eventlet": ("eventlet.patcher", "is_monkey_patched")}


def patching_notice() -> str:
    # Some patches work, so none is refused.
    for library, (module, function) in _QUERIES.items():
        is_patched = getattr(sys.modules.get(module), function, None)
        if is_patched is not None and any(map(is_patched, _MODULES)):
            return (
                f"{library} has monkey-patched this process, which can crash or block Orbit's threads. "
                "Apply its patches only in your web server, for example in wsgi.py"
            )
    return ""
