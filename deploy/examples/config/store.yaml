server:
  store-quota-mib: 8192
