server:
  tls-san: [cluster.example]
  backup-to: /mnt/backups
node:
  server: https://127.0.0.1:6443
  system-reserved: {cpu: 500m, memory: 1Gi}
  pod-max-pids: 4096
  seccomp-default: true
  shutdown-grace-period: 30s
