# A Django project with Orbit on one PostgreSQL database. Copy this file next to your project's Dockerfile.
# The project's settings must have "NODE": {} (docs/production/django.md), and read DATABASE_URL and SECRET_KEY.
# For the admin site at /orbit/, add "BIND": "0.0.0.0:8470" to NODE, so that the web container can reach the node.
# Set SECRET_KEY and POSTGRES_PASSWORD in the environment. `openssl rand -hex 32` generates a good value for each.

x-project: &project
  build: .
  environment:
    DATABASE_URL: postgres://shop:${POSTGRES_PASSWORD:?}@database:5432/shop
    SECRET_KEY: ${SECRET_KEY:?}
  restart: unless-stopped
  depends_on:
    migrate:
      condition: service_completed_successfully

services:
  database:
    image: postgres:17
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    volumes: ["database:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "shop"]
      interval: 3s
      timeout: 3s
      retries: 40

  migrate:
    <<: *project
    command: ["python", "manage.py", "migrate"]
    restart: on-failure
    depends_on:
      database:
        condition: service_healthy

  web:
    <<: *project
    command: ["gunicorn", "--bind", "0.0.0.0:8000", "shop.wsgi"]
    ports: ["127.0.0.1:8000:8000"]

  # The only service that Orbit adds. It needs no port, because web processes use the database.
  orbit:
    <<: *project
    command: ["python", "manage.py", "orbit", "--drain-timeout", "30"]
    # Longer than --drain-timeout, so that a drain is never cut short.
    stop_grace_period: 45s

volumes:
  database:
