"""The Python examples in the README and guides of 1.6.0 work with the current code.

Later releases are recorded with their own checks, which `tests/guides` runs.
"""

import pytest

from tests.releases.archive import HERE
from tests.releases.deployment import checkout_of
from tests.sdk.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.old_release, pytest.mark.timeout(900)]

PAGES_NOT_RUN = {
    "operation-intents.md",  # Its examples name a fixed port and credentials file.
    "webhooks.md",  # One example uses only another library, and the other never returns.
}
EXAMPLES_NOT_RUN = {"README.md": [2]}  # The program `billing` has these settings for Celery.


def test_the_released_examples_do_what_their_pages_say(orbit_server, tmp_path_factory, subtests):
    release = checkout_of("c24afef")
    guides = sorted(page for page in (release / "docs/guides").iterdir() if "```python" in page.read_text())
    for page in [release / "README.md", *(guide for guide in guides if guide.name not in PAGES_NOT_RUN)]:
        with subtests.test(page.name):
            folder = tmp_path_factory.mktemp(page.stem)
            policy = "STRICT" if page.name == "priorities.md" else "AGED"  # Only STRICT has weights.
            shell = Shell.in_new_namespace(folder, orbit_server, "default", "imports", "work", policy=policy)

            done = shell.run(str(HERE / "programs/manual/__main__.py"), str(page))

            assert done.returncode == 0, done.stderr
            assert done.stdout.splitlines()[-1] == f"not run: {EXAMPLES_NOT_RUN.get(page.name, [])}"
