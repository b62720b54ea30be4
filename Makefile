# Needs python3 (3.11 or newer), pip and make. Everything else is installed into .venv (tests: MariaDB by apt as well).

PYTHON ?= python3
ARGS ?=

# An emptied environment (`env -i make demo`) has no PATH, and make then finds no program.
ifeq ($(PATH),)
export PATH := /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
endif

.DEFAULT_GOAL := help
.PHONY: help demo run test test-fast test-django check format doctor env pins docs settings-page schemas \
	dist ranges deploy-test torture

help:
	@echo "make demo       from nothing to tasks running, in one minute; leaves nothing running"
	@echo "make run        a node with the operators' site, until Ctrl-C"
	@echo "make test       the whole suite on SQLite and on MariaDB   (ARGS='-k name' for pytest)"
	@echo "make test-fast  the pure logic, and the main job on SQLite, in half a minute"
	@echo "make test-django  Django projects on Django 5.2, 6.0 and 6.1; needs PostgreSQL and Python 3.12"
	@echo "make torture    kills, freezes and cuts everything under load, and audits it   (ARGS='--minutes 10 --seed 1')"
	@echo "make check      lint, types, layers, migrations, published schemas"
	@echo "make doctor     what is missing on this machine, and how to fix it"
	@echo "make format     lay out the code"
	@echo "make dist       build the packages and test installing them from wheels and from git   (ARGS=wheels or ARGS=git)"
	@echo "make ranges     test the SDK with the lowest and the newest versions of its dependencies"

demo:
	@$(PYTHON) -m tools.demo

run:
	@$(PYTHON) -m tools.run

test:
	@$(PYTHON) -m tools.suite $(ARGS)

test-fast:
	@$(PYTHON) -m tools.suite --fast $(ARGS)

test-django:
	@$(PYTHON) -m tools.django_projects $(ARGS)

check:
	@$(PYTHON) -m tools.check $(ARGS)

doctor:
	@$(PYTHON) -m tools.doctor

env:
	@$(PYTHON) -m tools.suite --prepare

format: env
	@.venv/bin/ruff check --fix --select I . && .venv/bin/ruff format .

pins:
	@.venv/bin/python -m tools.pins

docs settings-page:
	@$(PYTHON) -m tools.pages

schemas: env
	@ORBIT_DEBUG=1 .venv/bin/python -m tools.schemas --write

dist:
	@$(PYTHON) -m tools.dist $(ARGS)

ranges:
	@$(PYTHON) -m tools.ranges

deploy-test: env
	@.venv/bin/python -m tools.fresh_debian $(ARGS)

torture: env
	@.venv/bin/python -m tests.faults.torture $(ARGS)
