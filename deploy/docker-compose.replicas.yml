# Runs PostgreSQL, three replicas and a load balancer on http://localhost:3001 (docs/replicas.md):
#   [ -f deploy/.env ] || echo "POSTGRES_PASSWORD=$(openssl rand -hex 16)" > deploy/.env
#   docker-compose -f deploy/docker-compose.replicas.yml up -d
x-replica: &replica
  build: ..
  image: bizra-omega
  environment:
    # Without TLS, because the containers' network is private.
    BIZRA_CLUSTER__POSTGRES_URL: postgres://bizra:${POSTGRES_PASSWORD:?set it in deploy/.env}@postgres/bizra?sslmode=disable
    # All clients arrive through the load balancer, whose address is in one of Docker's ranges.
    BIZRA_HTTP__TRUSTED_PROXIES: '["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]'
    BIZRA_HTTP__CONNECTIONS_PER_CLIENT_MAX: "512"
  depends_on:
    postgres:
      condition: service_healthy
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges
  restart: unless-stopped
  stop_grace_period: 320s

services:
  postgres:
    image: postgres:18
    environment:
      POSTGRES_USER: bizra
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it in deploy/.env}
    healthcheck:
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "bizra"]
      interval: 2s
      retries: 30
    volumes:
      - postgres:/var/lib/postgresql
    restart: unless-stopped
  replica1:
    <<: *replica
    hostname: replica1
    volumes:
      - replica1:/data
  replica2:
    <<: *replica
    hostname: replica2
    volumes:
      - replica2:/data
  replica3:
    <<: *replica
    hostname: replica3
    volumes:
      - replica3:/data
  balancer:
    image: nginx:stable
    depends_on: [replica1, replica2, replica3]
    ports:
      - 127.0.0.1:3001:3001
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
    restart: unless-stopped

volumes:
  postgres:
  replica1:
  replica2:
  replica3:
