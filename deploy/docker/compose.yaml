# Three nodes and a worker on one machine, for evaluation. Run from the repository root:
#
#   docker compose -f deploy/docker/compose.yaml up --build
#   docker compose -f deploy/docker/compose.yaml exec node1 wharf submit jobs --payload hello
#
# This setup does not survive the loss of the machine. See docs/deploy.md for three hosts.
name: wharf

x-node: &node
  image: wharf
  restart: on-failure
  # A graceful shutdown takes up to about 10 s.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  healthcheck:
    # Check readiness instead of liveness, because the services below need a leader.
    test: ["CMD", "/usr/local/bin/wharf", "health"]
    interval: 2s
    timeout: 5s
    retries: 30

x-settings: &settings
  # Wharf has no TLS. The Compose network is trusted, and the ports are published only on loopback.
  WHARF_INSECURE: "true"
  WHARF_LISTEN_CLIENT: 0.0.0.0:7411
  WHARF_LISTEN_PEER: 0.0.0.0:7412
  WHARF_LISTEN_ADMIN: 0.0.0.0:7413
  WHARF_CLUSTER_NODES: 1=node1:7412,2=node2:7412,3=node3:7412

services:
  node1:
    <<: *node
    # Builds the image that the other nodes also use.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    environment: {<<: *settings, WHARF_NODE: "1"}
    volumes: ["node1:/var/lib/wharf"]
    ports: ["127.0.0.1:7411:7411", "127.0.0.1:7413:7413"]

  node2:
    <<: *node
    environment: {<<: *settings, WHARF_NODE: "2"}
    volumes: ["node2:/var/lib/wharf"]
    ports: ["127.0.0.1:7421:7411", "127.0.0.1:7423:7413"]

  node3:
    <<: *node
    environment: {<<: *settings, WHARF_NODE: "3"}
    volumes: ["node3:/var/lib/wharf"]
    ports: ["127.0.0.1:7431:7411", "127.0.0.1:7433:7413"]

  # Creates the worker's queue and exits. Safe to repeat.
  queue:
    image: wharf
    command: ["queue", "create", "jobs"]
    environment: &cluster
      WHARF_ADDR: node1:7411,node2:7411,node3:7411
    depends_on:
      node1: {condition: service_healthy}
      node2: {condition: service_healthy}
      node3: {condition: service_healthy}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  worker:
    image: wharf-worker
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      target: worker
    # The command gets each payload on standard input, and its output is the result.
    command: ["--queue", "jobs", "--exec", "wc -c"]
    environment: *cluster
    depends_on:
      queue: {condition: service_completed_successfully}
    restart: on-failure
    stop_grace_period: 1m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  node1:
  node2:
  node3:
