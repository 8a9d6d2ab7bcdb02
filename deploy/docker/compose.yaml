# Three nodes and two agents on one machine. They form a cluster by themselves; see docs/start/install.md.
#
#   scripts/build-images.sh
#   docker compose -f deploy/docker/compose.yaml up --detach
#   docker compose -f deploy/docker/compose.yaml run --rm cli job run -- hostname

x-nodes: &nodes node1:50051,node2:50051,node3:50051

x-node: &node
  image: hodei-node
  command: run
  depends_on:
    bootstrap:
      condition: service_completed_successfully
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-agent: &agent
  image: hodei-agent
  environment:
    HODEI_SERVER: *nodes
    HODEI_TOKEN: "@/bootstrap/agents/token"
  depends_on:
    bootstrap:
      condition: service_completed_successfully
  restart: unless-stopped
  # The drain, the grace period of jobs that still run then, and ten minutes for their uploads.
  stop_grace_period: 11m
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  # Creates the cluster's CA and the first tokens, once.
  bootstrap:
    image: hodei-node
    command: bootstrap --dir /bootstrap
    network_mode: none
    volumes:
      - nodes:/bootstrap/nodes
      - agents:/bootstrap/agents
      - admin:/bootstrap/admin

  node1:
    <<: *node
    environment: {HODEI_ADVERTISE: "node1:50051", HODEI_PEER: *nodes, HODEI_BOOTSTRAP: /bootstrap/nodes}
    volumes: ["nodes:/bootstrap/nodes:ro", "node1:/var/lib/hodei"]
  node2:
    <<: *node
    environment: {HODEI_ADVERTISE: "node2:50051", HODEI_PEER: *nodes, HODEI_BOOTSTRAP: /bootstrap/nodes}
    volumes: ["nodes:/bootstrap/nodes:ro", "node2:/var/lib/hodei"]
  node3:
    <<: *node
    environment: {HODEI_ADVERTISE: "node3:50051", HODEI_PEER: *nodes, HODEI_BOOTSTRAP: /bootstrap/nodes}
    volumes: ["nodes:/bootstrap/nodes:ro", "node3:/var/lib/hodei"]

  agent1:
    <<: *agent
    hostname: agent1
    volumes: ["agents:/bootstrap/agents:ro", "agent1:/var/lib/hodei-agent"]
  agent2:
    <<: *agent
    hostname: agent2
    volumes: ["agents:/bootstrap/agents:ro", "agent2:/var/lib/hodei-agent"]

  # The command line, as the first administrator: docker compose run --rm cli …
  cli:
    image: hodei-node
    profiles: [cli]
    environment: {HODEI_SERVER: *nodes, HODEI_IDENTITY: /bootstrap/admin}
    volumes: ["admin:/bootstrap/admin"]

volumes:
  nodes:
  agents:
  admin:
  node1:
  node2:
  node3:
  agent1:
  agent2:
