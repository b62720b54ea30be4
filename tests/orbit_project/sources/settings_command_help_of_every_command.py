import contextlib
import io
import sys
from django.core.management import get_commands
import manage


def help_of(*command):
    sys.argv = ["manage.py", *command, "--help"]
    shown = io.StringIO()
    with contextlib.suppress(SystemExit), contextlib.redirect_stdout(shown):
        manage.main()
    return shown.getvalue()


assert "orbit_serve" in help_of()
for name in get_commands():
    assert "usage: manage.py " + name in help_of(name), name
    print(name)
