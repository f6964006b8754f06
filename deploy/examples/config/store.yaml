server:
  store-quota-mib: 16384
