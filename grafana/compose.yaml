# Three nodes with Prometheus and Grafana, in one command:
#
#   docker compose -f grafana/compose.yaml up --build
#
# Grafana is at http://localhost:3000 (no login), Prometheus at http://localhost:9090, the nodes at 6379, 6380, 6381.
name: redynamo

# Built for node-1 only: if each built it, all would write one image at the same time, which newer Dockers refuse.
x-node: &node
  image: redynamo
  pull_policy: never
  restart: on-failure

services:
  node-1:
    <<: *node
    build: ..
    command: ["--node-name", "node-1", "--cluster-secret", "swordfish", "--found-by-majority", "yes", "--join", "node-1,node-2,node-3"]
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["node-1:/data"]
  node-2:
    <<: *node
    command: ["--node-name", "node-2", "--cluster-secret", "swordfish", "--found-by-majority", "yes", "--join", "node-1,node-2,node-3"]
    ports: ["127.0.0.1:6380:6379"]
    volumes: ["node-2:/data"]
  node-3:
    <<: *node
    command: ["--node-name", "node-3", "--cluster-secret", "swordfish", "--found-by-majority", "yes", "--join", "node-1,node-2,node-3"]
    ports: ["127.0.0.1:6381:6379"]
    volumes: ["node-3:/data"]

  prometheus:
    image: prom/prometheus:v3.5.0
    # It also serves the pages that alerts link to, at /user.
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus", "--web.user-assets=/runbooks"]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/etc/prometheus:ro", "../docs/runbooks:/runbooks:ro"]

  grafana:
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["./provisioning:/etc/grafana/provisioning:ro", "./dashboards:/etc/grafana/dashboards:ro"]

volumes: {node-1: {}, node-2: {}, node-3: {}}
