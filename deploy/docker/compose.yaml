# Three nodes and a worker on one machine, with TLS and tokens. Run from the repository root:
#
#   docker compose -f deploy/docker/compose.yaml up --build
#   docker compose -f deploy/docker/compose.yaml exec node1 wharf submit jobs --payload hello
#
# For a client on the host, copy ca.crt and admin.token, and name them in WHARF_CA and WHARF_TOKEN_FILE:
#
#   docker compose -f deploy/docker/compose.yaml cp node1:/secrets/node/ca.crt .
#   docker compose -f deploy/docker/compose.yaml cp node1:/secrets/node/admin.token .
#
# This setup is for evaluation, and does not survive the loss of the machine. See docs/operations/deploy.md for three hosts.
name: wharf

x-node: &node
  image: wharf
  depends_on:
    secrets: {condition: service_completed_successfully}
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
  WHARF_TLS_DIR: /secrets/node
  WHARF_AUTH_ADMIN_TOKEN_FILE: /secrets/node/admin.token
  # For the health check and `docker compose exec`.
  WHARF_CA: /secrets/node/ca.crt
  WHARF_TOKEN_FILE: /secrets/node/admin.token
  WHARF_LISTEN_CLIENT: 0.0.0.0:7411
  WHARF_LISTEN_PEER: 0.0.0.0:7412
  WHARF_LISTEN_ADMIN: 0.0.0.0:7413
  WHARF_CLUSTER_NODES: 1=node1:7412,2=node2:7412,3=node3:7412

services:
  # Creates a CA, the nodes' certificates and the admin token on the first start, and exits.
  secrets:
    # The image with a shell, which `queue` and `worker` also use.
    image: wharf-worker
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      target: worker
    entrypoint: ["sh", "-euc"]
    command:
      - |
        cd /secrets
        if [ -e ca/done ]; then exit 0; fi
        umask 077
        rm -rf ca/*
        wharf tls init node1 node2 node3 --dir ca
        wharf token generate > admin/admin.token
        for n in 1 2 3; do cp ca/node-$$n/* admin/admin.token node$$n; done
        for client in admin worker; do cp ca/ca.crt $$client; done
        chown -R 65532:65532 node1 node2 node3 admin worker
        touch ca/done
    # New volumes belong to root.
    user: "0:0"
    volumes:
      - ca:/secrets/ca
      - node1-secrets:/secrets/node1
      - node2-secrets:/secrets/node2
      - node3-secrets:/secrets/node3
      - admin-secrets:/secrets/admin
      - worker-secrets:/secrets/worker
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE]
    security_opt: ["no-new-privileges:true"]

  node1:
    <<: *node
    # Builds the image that the other nodes also use.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    environment: {<<: *settings, WHARF_NODE: "1"}
    volumes: ["node1:/var/lib/wharf", "node1-secrets:/secrets/node:ro"]
    ports: ["127.0.0.1:7411:7411", "127.0.0.1:7413:7413"]

  node2:
    <<: *node
    environment: {<<: *settings, WHARF_NODE: "2"}
    volumes: ["node2:/var/lib/wharf", "node2-secrets:/secrets/node:ro"]
    ports: ["127.0.0.1:7421:7411", "127.0.0.1:7423:7413"]

  node3:
    <<: *node
    environment: {<<: *settings, WHARF_NODE: "3"}
    volumes: ["node3:/var/lib/wharf", "node3-secrets:/secrets/node:ro"]
    ports: ["127.0.0.1:7431:7411", "127.0.0.1:7433:7413"]

  # Creates the worker's queue and token, and exits. Safe to repeat.
  queue:
    image: wharf-worker
    entrypoint: ["sh", "-euc"]
    command:
      - |
        wharf queue create jobs
        if [ -s /secrets/worker/worker.token ]; then exit 0; fi
        umask 077
        { wharf token create worker --allow work:jobs || wharf token rotate worker; } > /secrets/worker/worker.token
    environment:
      WHARF_ADDR: &cluster node1:7411,node2:7411,node3:7411
      WHARF_CA: /secrets/admin/ca.crt
      WHARF_TOKEN_FILE: /secrets/admin/admin.token
    volumes: ["admin-secrets:/secrets/admin:ro", "worker-secrets:/secrets/worker"]
    depends_on:
      node1: {condition: service_healthy}
      node2: {condition: service_healthy}
      node3: {condition: service_healthy}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  worker:
    image: wharf-worker
    # The command gets each payload on standard input, and its output is the result.
    command: ["--queue", "jobs", "--exec", "wc -c"]
    environment:
      WHARF_ADDR: *cluster
      WHARF_CA: /secrets/worker/ca.crt
      WHARF_TOKEN_FILE: /secrets/worker/worker.token
    volumes: ["worker-secrets:/secrets/worker:ro"]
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
  ca:
  node1-secrets:
  node2-secrets:
  node3-secrets:
  admin-secrets:
  worker-secrets:
