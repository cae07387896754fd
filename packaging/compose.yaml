# Three nodes with a password. Put PASSWORD and CLUSTER_SECRET into .env beside this file, then: docker compose up --detach
#
# This machine reaches them at ports 6379, 6380 and 6381. Services added to this file use node-1, node-2 and node-3 at 6379,
# or as Sentinels at 26380.
name: redynamo-cluster

x-node: &node
  image: redynamo
  # The image comes from 'docker load' or 'docker build'.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  environment:
    REDYNAMO_REQUIREPASS: ${PASSWORD:?put the password for clients into .env}
    REDISCLI_AUTH: ${PASSWORD:?put the password for clients into .env}
    REDYNAMO_CLUSTER_SECRET: ${CLUSTER_SECRET:?put a long random secret for the nodes into .env}
    REDYNAMO_JOIN: node-1,node-2,node-3
    REDYNAMO_FOUND_BY_MAJORITY: "yes"
    REDYNAMO_SENTINEL_MASTER_NAME: mymaster
    REDYNAMO_SENTINEL_PORT: "26380"
    REDYNAMO_SENTINEL_DATA_PORT: "26880"

services:
  node-1:
    <<: *node
    command: [--node-name, node-1]
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["node-1:/data"]
  node-2:
    <<: *node
    command: [--node-name, node-2]
    ports: ["127.0.0.1:6380:6379"]
    volumes: ["node-2:/data"]
  node-3:
    <<: *node
    command: [--node-name, node-3]
    ports: ["127.0.0.1:6381:6379"]
    volumes: ["node-3:/data"]

volumes: {node-1: {}, node-2: {}, node-3: {}}
