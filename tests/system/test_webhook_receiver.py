"""The example receiver does not run without a usable secret."""

import subprocess
import sys

import pytest

from examples import webhook_receiver


@pytest.mark.parametrize("secret", [None, "", " ", "whsec_", "whsec_…", "whsec_a"])
def test_it_refuses_to_start(secret):
    environ = {} if secret is None else {"WEBHOOK_SECRET": secret}

    command = [sys.executable, webhook_receiver.__file__, "0"]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=30)

    assert done.returncode == 1
    assert done.stderr.startswith("WEBHOOK_SECRET must be")
