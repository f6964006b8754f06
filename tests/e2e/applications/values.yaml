images:
  postgresql: debian-postgresql:15
  redis: debian-redis:7
  nginx: debian-nginx:1
  nodeExporter: debian-node-exporter:1
nginx:
  replicas: 2
  greeting: hello
# Statements that create and change the database's tables. All run again at every upgrade, in the order of their names.
migrations:
  1-entries: CREATE TABLE IF NOT EXISTS entries (id text PRIMARY KEY)
dump:
  schedule: "0 3 * * *"
# Size of each claim.
storage: 1Gi
