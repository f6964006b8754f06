server:
  tls-san: [cluster.example]    # the name of your load balancer
