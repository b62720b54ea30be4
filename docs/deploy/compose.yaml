# Two nodes on one MariaDB: docker compose -f docs/deploy/compose.yaml up --build
# Set ORBIT_SECRET_KEY and MARIADB_PASSWORD in the environment, or in an .env file in this directory. The password
# becomes part of a URL, so use only letters and digits. `openssl rand -hex 32` generates a good value for each.
# Put a load balancer with TLS in front of ports 8081 and 8082.
# docs/server/deployment.md shows how to create an admin user.

x-orbit: &orbit
  # The migrate service builds this image. It is not published, so it must never be pulled.
  image: orbit
  pull_policy: never
  environment: &environment
    ORBIT_DATABASE_URL: mysql://orbit:${MARIADB_PASSWORD:?}@database:3306/orbit
    ORBIT_SECRET_KEY: ${ORBIT_SECRET_KEY:?}
    ORBIT_HTTP_ADDR: 0.0.0.0:8080
    # The health check sends 127.0.0.1, and other containers send the service names.
    ORBIT_ALLOWED_HOSTS: ${ORBIT_ALLOWED_HOSTS:-localhost},127.0.0.1,node-1,node-2
    ORBIT_TRUSTED_PROXIES: ${ORBIT_TRUSTED_PROXIES:-}
    # Prometheus sends it as a bearer token. Without it, /metrics responds with 404.
    ORBIT_METRICS_TOKEN: ${ORBIT_METRICS_TOKEN:-}
    ORBIT_LOG_FORMAT: json

x-node: &node
  <<: *orbit
  restart: unless-stopped
  depends_on:
    migrate:
      condition: service_completed_successfully
  # /readyz returns 503 while the node is shutting down, migrations are missing or the database is unavailable.
  healthcheck:
    test: ["CMD", "python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/readyz', timeout=3)"]
    interval: 5s
    timeout: 4s
    retries: 3
    start_period: 20s
  # Longer than --drain-timeout, so that a drain is never cut short.
  stop_signal: SIGTERM
  stop_grace_period: 45s
  ulimits:
    nofile: 8192

services:
  database:
    image: mariadb:10.11
    command: ["--innodb-flush-log-at-trx-commit=1", "--character-set-server=utf8mb4", "--max-connections=200"]
    environment:
      MARIADB_DATABASE: orbit
      MARIADB_USER: orbit
      MARIADB_PASSWORD: ${MARIADB_PASSWORD:?}
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
    volumes: ["database:/var/lib/mysql"]
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "healthcheck.sh", "--connect", "--innodb_initialized"]
      interval: 3s
      timeout: 3s
      retries: 40

  migrate:
    <<: *orbit
    build:
      context: ../..
      dockerfile: docs/deploy/Dockerfile
    pull_policy: build
    command: ["migrate"]
    restart: on-failure
    depends_on:
      database:
        condition: service_healthy

  node-1:
    <<: *node
    environment:
      <<: *environment
      ORBIT_NODE_ID: node-1
    ports: ["127.0.0.1:8081:8080"]

  node-2:
    <<: *node
    environment:
      <<: *environment
      ORBIT_NODE_ID: node-2
    ports: ["127.0.0.1:8082:8080"]

volumes:
  database:
