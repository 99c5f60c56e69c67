# Runs a node and an Ollama server: docker-compose up -d
#
#   docker-compose exec ollama ollama pull qwen3:4b
#   docker-compose exec bizra-api bizra generate "Why is the sky blue?"
#
# Requests from outside the containers need the API token. Print it with:
#   docker-compose exec bizra-api bizra token
services:
  bizra-api:
    build: .
    image: bizra-omega
    ports:
      - "127.0.0.1:3001:3001"
    environment:
      OLLAMA_HOST: http://ollama:11434
      # Allowed Host header: the name that other containers use for this service.
      BIZRA_HTTP__HOSTS: '["bizra-api"]'
    volumes:
      - bizra:/data
    read_only: true
    tmpfs:
      - /tmp
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges
    restart: unless-stopped
    # Longer than supervisor.shutdown_seconds, so that in-flight requests can finish.
    stop_grace_period: 320s

  ollama:
    image: ollama/ollama
    ports:
      - "127.0.0.1:11434:11434"
    volumes:
      - ollama:/root/.ollama
    restart: unless-stopped

volumes:
  bizra:
  ollama:
