# This source follows the settings of the test project and of the guide, which define some of its names.
# ruff: noqa: F821
TASKS["default"]["OPTIONS"]["NODE"] = OPTIONS["NODE"]  # The test chooses the server's port.
del EMAIL_BACKEND, EMAIL_FILE_PATH
MAILERS["default"]["OPTIONS"]["host"] = "127.0.0.1"
