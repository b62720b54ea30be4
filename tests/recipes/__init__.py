"""The manual's recipes, each run as printed in a Django project with `NODE`."""
