server:
  cluster-cidr: [10.42.0.0/16, "fd00:42::/48"]
  service-cidr: [10.96.0.0/16, "fd00:96::/112"]
node:
  server: https://192.0.2.10:6443
  service-cidr: [10.96.0.0/16, "fd00:96::/112"]
  node-ip: [192.0.2.10, "2001:db8::10"]
