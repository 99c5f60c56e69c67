# Runs three nodes that share their models, to try a federation on one machine:
#   docker-compose -f deploy/docker-compose.cluster.yml up -d
#   docker-compose -f deploy/docker-compose.cluster.yml exec node1 bizra invite --uses 2
# Run the printed join command on the other nodes (exec node2 ..., exec node3 ...).
x-node: &node
  build: ..
  image: bizra-omega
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
  node1:
    <<: *node
    hostname: node1
    volumes:
      - node1:/data
  node2:
    <<: *node
    hostname: node2
    volumes:
      - node2:/data
  node3:
    <<: *node
    hostname: node3
    volumes:
      - node3:/data

volumes:
  node1:
  node2:
  node3:
