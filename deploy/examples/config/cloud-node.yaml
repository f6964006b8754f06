node:
  server: https://192.0.2.10:6443
  cloud-provider: external
  routing: vxlan # if the nodes are in different subnets
