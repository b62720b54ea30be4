"""PostgreSQL URLs mean to Orbit what they mean to libpq."""

import pytest
from psycopg.conninfo import conninfo_to_dict

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import database_settings
from orbit_project.config.setting_text import InvalidValue
from orbit_project.config.setting_values import OUTBOX_LIST
from tests.support.server import ROOT


def parameters(url):
    settings = database_settings(parse_database_url(url), base=ROOT)
    parts = {name: settings[name.upper()] for name in ("user", "password", "host", "port")}
    return {"dbname": settings["NAME"], **parts, **settings["OPTIONS"]}


@pytest.mark.smoke
@pytest.mark.parametrize(
    "url",
    [
        "postgres://u:SECRET@db.example.com:5432/shop",
        "postgresql://u:SECRET@h/d?sslmode=require&channel_binding=require&options=endpoint%3Dep-1",
        "postgresql://u%40server:SECRET%2F%23+:@h/d?ssl=true",
        "postgresql://u@h/d?sslmode=verify-full&sslrootcert=system&sslcert=/c&sslkey=/k&sslpassword=SECRET",
        "postgresql://u:SECRET@/d?host=/cloudsql/Project:region:instance",
        "postgresql://u@%2Fvar%2FRun:5433/d",
        "postgresql://h/d?user=u&password=SECRET+1&connect_timeout=20",
        "postgresql://u@a:1,[::1]:2,c/d?target_session_attrs=primary",
        "postgresql://[::1]/d",
        "postgresql:///d",
        "postgresql://?service=shop",
    ],
)
def test_a_url_is_read_as_libpq_reads_it_and_shown_without_secrets(url):
    assert conninfo_to_dict(url).items() <= parameters(url).items()
    assert "SECRET" not in repr(parse_database_url(url))


def test_hints_for_other_clients_are_ignored():
    assert parameters("postgres://u@h/d?pgbouncer=true&supa=base-pooler.x") == parameters("postgres://u@h/d")


def test_of_several_hosts_the_writable_one_is_used():
    assert parameters("postgres://u@a,b/d")["target_session_attrs"] == "read-write"


@pytest.mark.parametrize(
    ("rest", "advice"),
    [
        ("u:SECRET@h", "database name"),
        ("u:SECRET@h/" + "界" * 22, "63 bytes"),
        ("u:SECRET/1@h/d", "percent-encode"),
        ("u:SECRET#1@h/d", "percent-encode"),
        ("u:1?SECRET@h/d", "percent-encode"),
        ("u:SECRET%00@h/d", "%00"),
        ("u:SECRET@h:65536/d", "port"),
        ("u:SECRET@::1/d", "brackets"),
        ("u@h/d?SECRET=1", "only options"),
        ("u@h/d?sslmode=SECRET", "sslmode must be one of"),
        ("u@h/d?sslmode=require&sslmode=disable", "once"),
    ],
)
def test_a_mistake_is_explained_without_the_password(rest, advice):
    with pytest.raises(InvalidValue, match=advice) as caught:
        parse_database_url(f"postgres://{rest}")

    assert "SECRET" not in str(caught.value)


def test_a_node_refuses_to_collect_from_a_postgresql_outbox():
    with pytest.raises(InvalidValue, match="cannot collect from PostgreSQL"):
        OUTBOX_LIST.parse("shop/main=postgres://u@h/d")
