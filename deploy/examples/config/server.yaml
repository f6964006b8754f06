server:
  tls-san: [cluster.example]    # a list repeats the flag
node:
  server: https://127.0.0.1:6443
  max-pods: 200
  node-labels: {rack: a}        # a map gives KEY=VALUE pairs
