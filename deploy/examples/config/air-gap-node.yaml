node:
  server: https://192.0.2.10:6443
  registry-mirror:
    registry.example: https://mirror.corp.example
