"""`python -m orbit_project.config`: validates the settings in the environment without loading Django."""

import os

from orbit_project.config.configuration import ConfigurationError, load

if __name__ == "__main__":
    try:
        load(os.environ)
    except ConfigurationError as error:
        raise SystemExit(str(error)) from None
