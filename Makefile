# Needs python3 (3.15 or newer), pip and make. Everything else is installed into .venv (tests: database servers by apt).

PYTHON ?= python3
ARGS ?=
DJANGO ?=

# An emptied environment (`env -i make demo`) has no PATH, and make then finds no program.
ifeq ($(PATH),)
export PATH := /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
endif

.DEFAULT_GOAL := help
.PHONY: help demo run test test-all test-fast test-django check format doctor env pins docs settings-page schemas \
	dist deploy-test torture compare

help:
	@echo "make demo         install Orbit, run example tasks and stop, in about a minute"
	@echo "make run          run a node with the admin site until Ctrl-C"
	@echo "make test         test each feature's main case, and the main workflow on every database (ARGS='-k name' is passed to pytest; ARGS=--ci runs what CI runs; DJANGO=6.0 selects Django)"
	@echo "make test-all     run the full suite, with old releases and every Django"
	@echo "make test-fast    run the unit tests and the main workflow on SQLite, in about 30 seconds"
	@echo "make test-django  test Django projects and the server on Django 6.0 and 6.1"
	@echo "make torture      inject crashes, freezes and network faults under load, then audit (ARGS='--minutes 10 --seed 1')"
	@echo "make compare      measure Orbit and seven other task queues under light and sustained load (ARGS=--help lists the options)"
	@echo "make check        check lint, types, import layers, migrations, published schemas and the manual's links"
	@echo "make docs         build the manual as a site with search, in var/site"
	@echo "make doctor       report missing prerequisites and how to fix them"
	@echo "make format       format the code"
	@echo "make dist         build the packages and test installing them from wheels and from git (ARGS=wheels or ARGS=git)"

demo:
	@$(PYTHON) -m tools.demo

run:
	@$(PYTHON) -m tools.run

test:
	@$(PYTHON) -m tools.suite $(if $(DJANGO),--django $(DJANGO)) $(ARGS)

test-all:
	@$(PYTHON) -m tools.suite --all $(if $(DJANGO),--django $(DJANGO)) $(ARGS)

test-fast:
	@$(PYTHON) -m tools.suite --fast $(if $(DJANGO),--django $(DJANGO)) $(ARGS)

test-django:
	@$(PYTHON) -m tools.suite --matrix $(ARGS)

check:
	@$(PYTHON) -m tools.check $(ARGS)

doctor:
	@$(PYTHON) -m tools.doctor

env:
	@$(PYTHON) -m tools.suite --prepare

format: env
	@.venv/bin/ruff check --fix --select I . && .venv/bin/ruff format . && .venv/bin/python -m tools.recipes

pins:
	@.venv/bin/python -m tools.pins

docs:
	@$(PYTHON) -m tools.manual

settings-page: env
	@.venv/bin/python -m tools.pages

schemas: env
	@ORBIT_DEBUG=1 .venv/bin/python -m tools.schemas --write

dist:
	@$(PYTHON) -m tools.dist $(ARGS)

deploy-test: env
	@.venv/bin/python -m tools.fresh_debian $(ARGS)

torture: env
	@.venv/bin/python -m tests.system.faults.torture $(ARGS)

compare: env
	@.venv/bin/python -m bench.compare $(ARGS)
