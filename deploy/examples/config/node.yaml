node:
  server: https://192.0.2.10:6443
  system-reserved: {cpu: 500m, memory: 1Gi}
  eviction-hard: [memory.available<500Mi]
  shutdown-grace-period: 30s
  shutdown-grace-period-critical-pods: 10s
