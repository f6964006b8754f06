# The languages inside strings. `<name>` stands for one of the alternatives of that rule. The first alternative does not recurse.
rules:
  boolean: ["true", "true", "false"]
  number: ["1", "0", "<digit>", "<digit>0", "<digit>00", "<digit>000", "1000000", "4294967295", "-1"]
  digit: ["1", "2", "3", "4", "5", "6", "7", "8", "9"]
  count: ["<digit>", "<digit>0", "<digit>00"]
  size: ["<number>", "<number>k", "<number>g"]
  name: [n0, web, x-text]
  names: [n0, "*"]
  address: ["198.19.0.<digit>", "2001:db8::<digit>"]
  addresses: ["<address>"]
  ranges: ["<address>", "198.19.0.1/32", "198.19.0.0/2<digit>", "2001:db8::/<digit>0", "0.0.0.0/0"]
  weights: ["<address>=<number>"]
  path: [/n0, /, "/$<digit>", "<path><path>"]
  variable: ["", $scheme, $host, $request_uri, $escaped_request_uri, $request_method, $arg_n0, $cookie_n0, "<variable><variable>"]
  origins: ["https://n0.test", "https://*.n0.test", "*"]
  url: ["http://web.$NAMESPACE.svc/<variable>", "http://$host/<variable>", "https://n0.test/<variable>"]
  any: ["<name>", "<boolean>", "<number>", "<ranges>", "$NAMESPACE/<name>", "{}", "[]", ""]
  algorithm: [random, maglev, source-hash, round-robin, least-connections]
  portranges: ["80=all", "80=<count>-<digit>000", "<name>=<number>-<number>"]
  users: [users, users-05, users-10, users-12]

  regex: ["/<piece>n0", "/<piece><piece>n0", "/<piece><piece><piece>n0"]
  piece: ["<atom>", "<atom><repetition>", "<atom><repetition>", "<assertion>"]
  atom: ["<letter>", "<letter>", ., "<class>", "[<set>]", "[^<set>]", "(<branches>)", "(?<flag>:<branches>)"]
  branches: ["<piece>", "<piece><branches>", "<piece>|<branches>"]
  letter: [a, b]
  class: ['\d', '\D', '\s', '\S', '\w', '\W', '\pL', '\PL']
  set: ["<letter>", a-z, /, "<class>", "<set><set>", "<set>&&<set>", "<set>--<set>"]
  repetition: ["?", "*", "+", "*?", "{<count>}", "{0,<count>}"]
  assertion: ['\b', '\B']
  flag: [i, s, -u]

  cel: ["true", "<term> == <term>", "(<cel> || <cel>)", "!(<cel>)", "<list>.<macro>(x, <cel>)", "<term>.matches(r'<regex>')"]
  term: ["'n0'", device.driver, "(<term> + <term>)", "string(size(<list>))", "(<cel> ? <term> : <term>)"]
  list: ["[<term>]", "[<term>, <term>]", "(<list> + <list>)", "<list>.map(x, <term>)", "[<list>]", "<term>.split('')"]
  macro: [all, exists, exists_one]

# Strings of these rules can be joined into longer ones.
separators: {regex: "", path: "", cel: " && ", names: ",", addresses: ",", ranges: ",", weights: ",", portranges: ",", origins: ","}

# Each group is set together, because the first annotations of a group enable the others. `|` separates alternatives.
annotations:
  - kinds: [Ingress]
    prefix: nginx.ingress.kubernetes.io/
    groups:
      - {allowlist-source-range: <ranges>, whitelist-source-range: <ranges>, denylist-source-range: <ranges>, satisfy: all|any}
      - {auth-type: basic, auth-secret: <users>, auth-secret-type: auth-file|auth-map, auth-realm: <name>}
      - {auth-url: <url>, auth-method: GET|POST, auth-response-headers: <names>, auth-request-redirect: <url>, auth-signin: <url>,
         auth-signin-redirect-param: <name>}
      - {limit-rps: <number>, limit-rpm: <number>, limit-connections: <number>, limit-burst-multiplier: <count>,
         limit-allowlist: <ranges>, limit-whitelist: <ranges>}
      - {canary: <boolean>, canary-by-header: <name>, canary-by-header-pattern: <regex>}
      - {canary: <boolean>, canary-by-header: <name>, canary-by-header-value: <name>, canary-by-cookie: <name>,
         canary-weight: <number>, canary-weight-total: <number>}
      - {use-regex: <boolean>, rewrite-target: <path>|<url>, x-forwarded-prefix: <path>}
      - {upstream-hash-by: <variable>, preserve-trailing-slash: <boolean>, session-cookie-change-on-failure: <boolean>}
      - {proxy-redirect-from: <url>, proxy-redirect-to: <url>, proxy-cookie-path: / <path>, proxy-cookie-domain: <name> <name>}
      - {ssl-redirect: <boolean>, force-ssl-redirect: <boolean>, app-root: <path>}
      - {temporal-redirect: <url>, temporal-redirect-code: 30<digit>}
      - {permanent-redirect: <url>, permanent-redirect-code: 30<digit>}
      - {backend-protocol: HTTP|HTTPS|GRPC|GRPCS, upstream-vhost: <name>, proxy-body-size: <size>, proxy-connect-timeout: <number>,
         proxy-send-timeout: <number>, proxy-read-timeout: <number>}
      - {affinity: cookie, affinity-mode: balanced|persistent, session-cookie-name: <name>, session-cookie-path: <path>,
         session-cookie-max-age: <number>, session-cookie-expires: <number>, session-cookie-domain: <name>,
         session-cookie-samesite: None|Lax|Strict, session-cookie-secure: <boolean>}
      - {enable-cors: <boolean>, cors-allow-origin: <origins>, cors-allow-methods: <names>, cors-allow-headers: <names>,
         cors-expose-headers: <names>, cors-allow-credentials: <boolean>, cors-max-age: <number>}
      - {ssl-passthrough: <boolean>}
      - {proxy-buffering: on|off, proxy-request-buffering: on|off, proxy-http-version: 1.0|1.1, service-upstream: <boolean>,
         load-balance: round_robin|ewma, n0: <any>}
  - {kinds: [Ingress], prefix: ingress.skep.io/, groups: [{share-hosts-with: <names>}]}
  - {kinds: [HTTPRoute, GRPCRoute], prefix: ingress.skep.io/, groups: [{limit-rps: <number>, limit-connections: <number>}]}
  - kinds: [Gateway, IngressClass]
    prefix: ingress.skep.io/
    groups: [{trusted-proxies: <ranges>, proxy-protocol: <boolean>, access-log: <boolean>}]
  - kinds: [IngressClass]
    prefix: ingress.skep.io/
    groups:
      - {default-certificate: <name>/<name>}
      - {hsts: max-age=<number>, enable-underscores-in-headers: <boolean>, proxy-body-size: <size>, proxy-connect-timeout: <number>,
         proxy-send-timeout: <number>, proxy-read-timeout: <number>}
  - kinds: [Service]
    prefix: service.skep.io/
    groups:
      - {lb-algorithm: <algorithm>}
      - {forwarding-mode: snat|dsr}
      - {prefer: zone|node}
      - {backup: <name>}
      - {clusters: "backup|all|local=90,old=10|old=1"}
      - {removed-backends: keep|reset, outlier-detection: enabled|disabled}
      - {affinity-scope: port|service, udp-flows: keep|move}
      - {slow-start-seconds: <number>}
      - {port-ranges: <portranges>}
      - {idle-seconds: <number>, scale-target: deployment/<name>, wake-timeout-seconds: <number>}
      - {idle-seconds: <number>, scale-target: deployment/<name>, scale-paused: "true"}
      - {idle-seconds: <number>, scale-target: deployment/<name>, idle-connections: ignore, empty-connections: answer}
      - {idle-seconds: <number>, scale-target: deployment/<name>, ignored-ports: <number>-<number>, ignored-sources: 192.0.2.0/<number>}
      # Nodes also get unknown annotations with this prefix.
      - {x: <any>}
      - {load-balancer-ips: <addresses>, load-balancer-sharing-key: <name>}
  - {kinds: [Pod], prefix: service.skep.io/, groups: [{weight: <number>}]}
  - {kinds: [EndpointSlice], prefix: service.skep.io/, groups: [{weights: <weights>}]}
  - {kinds: [EndpointSlice], prefix: network.skep.io/, groups: [{remote: <any>}]}
  - {kinds: [Pod, Namespace], prefix: network.skep.io/, groups: [{service-translation: socket|packet|<any>}, {wait-for-nodes: <boolean>}]}
  - {kinds: [NetworkPolicy, ClusterNetworkPolicy, NodeNetworkPolicy], prefix: network.skep.io/, groups: [{audit: <boolean>}]}
  # Skep writes the rest itself, but a tenant can put them on its own objects.
  - {kinds: [Service, Secret, EndpointSlice], prefix: ingress.skep.io/, groups: [{source: <any>, keys: <any>, forwards: <any>}]}
  - {kinds: [Pod], prefix: network.skep.io/, groups: [{on-other-node: <any>}]}
  - {kinds: [Deployment, StatefulSet], prefix: service.skep.io/, groups: [{before-sleep: "replicas=<number>,template=<name>|<any>"}]}
  - {kinds: [Node], prefix: network.skep.io/, groups: [{service-proxy: <any>, serving: <any>}]}
  - {kinds: [Node], prefix: ingress.skep.io/, groups: [{proxy: <any>, sockets: <any>}]}
  - kinds: [Node, Namespace]
    prefix: network.skep.io/
    groups: [{wireguard-key-0: <any>, wireguard-key-1: <any>, wireguard-rotate: <any>, wireguard-pod-ranges: <ranges>, snat-addresses: <ranges>, has-policies: <any>, runs-clients: true|false}]
  - kinds: [Lease, ConfigMap]
    prefix: ""
    groups:
      - {apiserver.skep.io/address: <address>, network.skep.io/report: <any>, skep.io/charged-to: <any>, skep.io/via: <any>}
      - {network.skep.io/older-nodes-until: <any>}
      - {service.skep.io/activity: <any>}
      - {skep.io/ca-rotation: <any>, skep.io/previous-token-sha256: <any>}
