server:
  service-account-issuer:
    - https://oidc.example.com/production             # for new tokens
    - https://kubernetes.default.svc.cluster.local    # the previous one
  service-account-jwks-uri: https://oidc.example.com/production/keys.json
  service-account-signing-key-file: /etc/skep/tokens.key
