node:
  server: https://192.0.2.10:6443
  xdp-drivers: [ice, bnxt_en]
