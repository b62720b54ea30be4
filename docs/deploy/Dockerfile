# docker build -f docs/deploy/Dockerfile -t registry.example.com/orbit:VERSION .   (from the top of the checkout)
FROM python:3.15-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc pkg-config libmariadb-dev
COPY requirements/server.txt requirements/mysql.txt requirements/postgresql.txt /requirements/
RUN python -m venv /venv && /venv/bin/pip install --no-cache-dir \
    -r /requirements/server.txt -r /requirements/mysql.txt -r /requirements/postgresql.txt
COPY pyproject.toml setup.py README.md LICENSE /orbit/
COPY orbit_project /orbit/orbit_project
COPY tasks_app /orbit/tasks_app
COPY workers_app /orbit/workers_app
COPY lifecycle_app /orbit/lifecycle_app
COPY sdk/orbit_sdk/contract /orbit/sdk/orbit_sdk/contract
COPY templates /orbit/templates
COPY locale /orbit/locale
RUN /venv/bin/pip install --no-cache-dir --no-deps /orbit

FROM python:3.15-slim-bookworm
LABEL org.opencontainers.image.title="Orbit"
RUN apt-get update && apt-get install -y --no-install-recommends libmariadb3 tzdata && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 10001 --home-dir /srv/orbit orbit
WORKDIR /srv/orbit
COPY --from=build /venv /venv
USER orbit
ENV PATH=/venv/bin:$PATH PYTHONUNBUFFERED=1 ORBIT_HTTP_ADDR=0.0.0.0:8080
EXPOSE 8080
STOPSIGNAL SIGTERM
# Use the exec form, so that SIGTERM reaches the node instead of a shell.
ENTRYPOINT ["orbit-server"]
CMD ["orbit_serve", "--drain-timeout", "30"]
