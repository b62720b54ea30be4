"""The parts of the suite. Each is one run of pytest; `tests.support.selection` marks the tests that it selects."""

from dataclasses import dataclass, replace

from tests.support.project_environments import NEWEST_MYSQL, OLDEST_DJANGO, OLDEST_MYSQL
from tools.steps import ROOT

POSTGRESQL, MYSQL, SQLITE = "postgresql", "mysql", "sqlite"


@dataclass(frozen=True)
class Part:
    title: str
    engine: str
    selection: str  # an expression for `pytest -m`
    processes: int = 0  # with 0, pytest's own process runs the tests
    paths: tuple[str, ...] = ()
    django: str = ""  # the name of a file in requirements/django; if empty, the tests run in `.venv`
    mysql: str = ""  # a version of MySQL; if empty, the engine "mysql" is MariaDB
    has_wheels: bool = False  # runs outside the checkout, on what `tools.suite.wheels` installs
    has_projects: bool = False  # Its tests start programs in other environments.
    is_serial: bool = False  # runs alone, after the other parts

    @property
    def name(self) -> str:
        return f"{self.title} ({' '.join(self.server).strip()})"

    @property
    def server(self) -> tuple[str, str]:
        """Parts with the same value share a database server."""
        return self.engine, self.mysql

    @property
    def needs_browser(self) -> bool:
        return "tests/system/browser" in self.paths

    def narrowed(self, markers: str) -> Part:
        return replace(self, selection=f"({self.selection}) and {markers}")


HERE = "not other_engine"
ORDINARY = f"{HERE} and not serial and not browser and not old_release"
DOMAIN = (
    *("tests/tasks_app", "tests/workers_app", "tests/lifecycle_app"),
    *("--ignore=tests/tasks_app/admin", "--ignore=tests/tasks_app/api", "--ignore=tests/tasks_app/management"),
)
ON_POSTGRESQL = Part("features", POSTGRESQL, ORDINARY, 4)
ON_SQLITE = Part("unit and domain tests", SQLITE, ORDINARY, 2)
ON_MARIADB = Part("domain tests", MYSQL, ORDINARY, 2)
# Django 6.1 needs MySQL 8.4.
ON_MYSQL = [replace(ON_MARIADB, mysql=OLDEST_MYSQL, django=OLDEST_DJANGO), replace(ON_MARIADB, mysql=NEWEST_MYSQL)]
# A task's path, also through a real server, and the SQL that MySQL is most likely to treat differently from MariaDB.
MYSQL_TESTS = (
    *(f"tests/tasks_app/domain/{path}" for path in ("core/claims", "core/attempts", "sequences/test_sequences.py")),
    "tests/tasks_app/api/test_sequence_submissions.py",
    "tests/tasks_app/models",
    "tests/workers_app/test_strict_guarantees.py",
)
MYSQL_CORE = replace(ON_MYSQL[0], title="core", processes=0, paths=MYSQL_TESTS).narrowed("not slow")
# Playwright's event loop stays in its thread, so these tests need a process of their own.
IN_A_BROWSER = Part("browser", POSTGRESQL, "browser", paths=("tests/system/browser",))

# Parts start in the order of these lists, so the longest come first.
QUICK = [
    part.narrowed("not extended")
    for part in (
        ON_POSTGRESQL,
        replace(ON_SQLITE, processes=0),
        IN_A_BROWSER,
        replace(ON_MARIADB, processes=0, paths=("tests/tasks_app/domain",)),
    )
]
FAST = Part("fast", SQLITE, f"{HERE} and not slow and not processes and (main_job or not database)", 2, DOMAIN)
CURRENT = [
    ON_POSTGRESQL,
    ON_MARIADB,
    ON_SQLITE,
    IN_A_BROWSER,
    *(
        Part("fault runs", engine, f"{HERE} and serial", paths=("tests/system/faults",), is_serial=True)
        for engine in (POSTGRESQL, MYSQL)
    ),
]
OLD_RELEASES = [
    Part("old releases", engine, f"{HERE} and old_release", paths=("tests/releases",))
    for engine in (MYSQL, SQLITE, POSTGRESQL)
]
WHOLE = [*CURRENT, *OLD_RELEASES]

# A project enqueues and runs Django's and Celery's tasks, and an operator replays one.
# The other parts do that on the pinned Django.
WORKFLOW_TESTS = (
    "tests/sdk/contrib/django/test_shop.py",
    "tests/sdk/contrib/celery/test_guide.py",
    "tests/tasks_app/admin/test_replay_edits.py",
)
ON_DJANGO_6_0 = Part("workflow on Django 6.0", POSTGRESQL, "smoke", paths=WORKFLOW_TESTS, django="6.0")
# The SDK's tests that depend most on the versions of the libraries.
SDK_TESTS = (
    "tests/sdk/contrib/django/worker/atomic",
    "tests/sdk/worker/internals/test_checks.py",
    "tests/system/sdk/test_atomic_tasks.py::test_a_crash_after_the_commit_does_not_lose_what_a_callback_enqueues",
    "tests/sdk/test_lazy_annotations.py",
)
# The pool depends on when Django uses the driver's connection.
POOL_TEST = "tests/tasks_app/databases/test_connection_pool.py::test_the_orm_sizes_its_batches_between_loans"
INSTALLATION_TESTS = ("tests/system/test_readme.py", "tests/tools/installed_wheels.py", POOL_TEST)
FROM_WHEELS = [
    Part(f"wheels: {title}", engine, selection, paths=paths, has_wheels=True)
    for title, engine, selection, paths in (
        # The command that creates the example week is not packaged.
        (
            "browser",
            POSTGRESQL,
            "browser",
            ("tests/system/browser", "--ignore=tests/system/browser/test_example_week.py"),
        ),
        ("README and SDK", SQLITE, "", (*INSTALLATION_TESTS, *SDK_TESTS)),
        ("README", MYSQL, HERE, ("tests/system/test_readme.py",)),
        ("workflow", POSTGRESQL, "smoke", WORKFLOW_TESTS),
    )
]
# The parts with wheels run the README.
ON_SQLITE_IN_CI = replace(ON_SQLITE, paths=("--ignore=tests/system/test_readme.py",))
CI = [
    # More processes than these slow each other down until tests time out.
    *(
        replace(part, processes=processes).narrowed("not beyond_ci")
        for part, processes in ((ON_POSTGRESQL, 3), (ON_SQLITE_IN_CI, 0), (ON_MARIADB, 0), (IN_A_BROWSER, 0))
    ),
    MYSQL_CORE,
    *(part for part in FROM_WHEELS if "tests/system/test_readme.py" in part.paths),
]

# The tests that depend most on Django's ORM, schema editor and database backends.
DATABASE_TESTS = (
    *(f"tests/tasks_app/{path}" for path in ("models", "wire/test_declarations.py", "databases/test_transactions.py")),
    "tests/tasks_app/api/test_sequence_submissions.py",
    POOL_TEST,
)
PAGE_TESTS = (
    "tests/tasks_app/admin/test_pages.py::TestEveryPage::test_every_list_and_every_row_opens",
    "tests/tasks_app/admin/test_pages.py::TestEveryPage::test_nothing_is_loaded_from_outside_and_no_script_is_inline",
    "tests/orbit_project/test_page_headers.py",
)
# Together, these use each of the server's other libraries.
LIBRARY_TESTS = (
    *(f"tests/orbit_project/serving/test_{name}.py" for name in ("http_doors", "websockets", "proxies")),
    "tests/orbit_project/serving/test_subscriptions.py",
    "tests/orbit_project/serving/test_orbit_serve.py"
    "::test_pages_have_their_scripts_and_styles_without_a_command_that_collects_them",
    "tests/system/test_requirements.py",
    "tests/orbit_project/test_migration_rendering.py",  # It relies on internals of Django.
    "tests/tasks_app/admin/test_second_factor.py",
    "tests/tasks_app/api/test_openapi.py",
    "--deselect=tests/tasks_app/api/test_openapi.py::test_the_document_is_openapi_3_1_and_valid",
    "tests/tasks_app/domain/plans/test_cron_syntax.py",
    "tests/tasks_app/domain/test_webhooks.py",
    "--deselect=tests/tasks_app/domain/test_webhooks.py::test_a_killed_node_loses_nothing",
    "tests/system/test_metrics.py",
    "tests/system/test_traces.py::test_submit_claim_and_run_are_one_trace",
)
# pytest collects these files only when they are named.
PROJECT_TESTS = tuple(
    str(path.relative_to(ROOT))
    for path in sorted(ROOT.glob("tests/**/project_*.py"))
    if path.parent.name not in ("support", "sources")
)
CELERY_PROJECT_TESTS = tuple(path for path in PROJECT_TESTS if "/celery/" in path)
DJANGO_PROJECT_TESTS = tuple(path for path in PROJECT_TESTS if path not in CELERY_PROJECT_TESTS)
DJANGO_MATRIX = {
    "wheels": FROM_WHEELS,
    "workflow": [ON_DJANGO_6_0],
    "projects": [
        # These tests start PostgreSQL themselves, so that one run has all three engines.
        Part("Django projects", MYSQL, "", 2, DJANGO_PROJECT_TESTS, has_projects=True),
        *(
            Part("Celery projects", engine, "", paths=CELERY_PROJECT_TESTS, has_projects=True)
            for engine in (POSTGRESQL, MYSQL)
        ),
    ],
    "server": [
        Part(f"server on Django {OLDEST_DJANGO}", engine, "", paths=paths, django=OLDEST_DJANGO)
        for engine, paths in ((POSTGRESQL, (*DATABASE_TESTS, *PAGE_TESTS, *LIBRARY_TESTS)), (SQLITE, DATABASE_TESTS))
    ],
}
