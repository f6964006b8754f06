server:
  backup-to: /mnt/backups       # or s3://BUCKET/PREFIX
  backup-interval: 1h           # 6h by default
  backup-keep: 48               # 28 by default
