server:
  cluster-cidr: 10.128.0.0/11   # 8,192 nodes with a /24 each
  service-cidr: 10.96.0.0/14
