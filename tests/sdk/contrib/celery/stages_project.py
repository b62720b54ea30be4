"""The code of a project that changes and reads deliveries. It runs with the current SDK and with that of 1.7.0."""

from tests.support.programs import program_source

TASKS = program_source(__file__, "stages_project_tasks")
