node:
  server: https://192.0.2.10:6443
  interface: [wg0, eth0]
  node-ip: 192.0.2.11           # the address of wg0
  routing: vxlan
