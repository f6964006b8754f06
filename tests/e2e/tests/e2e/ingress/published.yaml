# The settings that applications publish for ingress-nginx. `source` is the repository on GitHub.
# A request is a target, with `http:` in front for one without TLS, and further arguments of curl. Its value is text that the
# answer must have. Every application also gets the requests of COMMON in published.rs, below `base`.
argo-cd:
  source: argoproj/argo-helm
  annotations: {force-ssl-redirect: "true", ssl-passthrough: "true"}
  requests: {/api: "> tls", "http:/api": "308"}
authelia:
  source: authelia/authelia
  annotations:
    auth-method: GET
    auth-url: http://app.default.svc.cluster.local/api/authz/auth-request
    auth-signin: https://auth.example.com?rm=$request_method
    auth-response-headers: Remote-User,Remote-Name,Remote-Groups,Remote-Email
  requests: {"/a?b=c -d x": "rm=POST&rd=https://authelia.test%2Fa%3Fb%3Dc", "/a -b session=1 -H Remote-Name:x": "> remote-user: ann"}
collabora:
  source: CollaboraOnline/online
  annotations: {upstream-hash-by: $arg_WOPISrc, proxy-body-size: "0", proxy-read-timeout: "600", proxy-send-timeout: "600"}
  requests: {"/cool/https%3A%2F%2Fa.test%2Ffiles%2F7/ws?WOPISrc=7": "> GET /cool/https%3A%2F%2Fa.test%2F"}
docker-registry:
  source: kubernetes/ingress-nginx
  annotations: {proxy-body-size: "0", proxy-read-timeout: "600", proxy-send-timeout: "600"}
  requests: {"/v2/a/blobs/uploads/1 -X PATCH -d @large -H Transfer-Encoding:chunked": "> content-length: 1048577"}
elasticsearch:
  source: helm/charts
  annotations: {auth-type: basic, auth-secret: users, auth-realm: Authentication-Required}
  requests: {/_search: "401", "/_search -u a:c": "401", "/_search -u a:b": "200"}
grafana:
  source: helm/charts
  annotations: {rewrite-target: /$1, use-regex: "true"}
  path: /grafana/?(.*)
  base: /grafana
  requests: {/grafana: "> GET / ", /Grafana/d/a%20b: "> GET /d/a%20b "}
harbor:
  source: goharbor/harbor-helm
  annotations: {ssl-redirect: "true", proxy-body-size: "0"}
  requests: {"/api/v2.0/projects/a/repositories/b%252Fc -u a:b": "> authorization: Basic"}
hyperledger-fabric:
  source: helm/charts
  annotations: {backend-protocol: GRPC, ssl-redirect: "true"}
  requests: {"/protos.Endorser/ProcessProposal --http2 -d x -H Content-Type:application/grpc -H TE:trailers": HTTP/2.0}
immich:
  source: immich-app/immich-charts
  annotations: {proxy-body-size: "0"}
  requests: {/api/assets -d @large: "200"}
jira:
  source: atlassian/data-center-helm-charts
  annotations: {affinity: cookie, affinity-mode: persistent, proxy-body-size: 250m, proxy-connect-timeout: "60",
    proxy-read-timeout: "60", proxy-send-timeout: "60"}
  requests: {/browse/A-1: "200"}
keycloak:
  source: codecentric/helm-charts
  annotations: {proxy-buffer-size: 128k}
  requests: {/long-header: "200", /admin -d @large: "413"}
kuberay:
  source: ray-project/kuberay
  annotations: {rewrite-target: /$1}
  path: /raycluster-ingress/(.*)
  type: Exact
  base: /raycluster-ingress
  requests: {/raycluster-ingress/api/jobs: "> GET /api/jobs "}
kubernetes-dashboard:
  source: kubernetes/dashboard
  annotations: {backend-protocol: HTTPS, ssl-passthrough: "true", ssl-redirect: "true"}
  requests: {/api: "> tls"}
mastodon:
  source: mastodon/chart
  annotations: {proxy-body-size: 40m}
  requests: {/@ann@a.test: "> GET /@ann@a.test "}
mattermost:
  source: mattermost/mattermost-helm, without the snippet for caching
  annotations: {proxy-body-size: 50m, proxy-buffering: "on", proxy-read-timeout: "600", proxy-send-timeout: "600"}
  requests: {"/api/v4/websocket -H Connection:Upgrade -H Upgrade:websocket": "> upgrade: websocket"}
minio:
  source: minio/operator, without the snippet that repeats proxy-body-size
  annotations: {proxy-ssl-verify: "off", backend-protocol: HTTPS, rewrite-target: /, proxy-body-size: "0"}
  requests: {"/bucket/a%7Eb?X-Amz-Signature=1 -T large": "> PUT /bucket/a%7Eb?X-Amz-Signature=1 "}
nextcloud:
  source: nextcloud/helm, without the snippet for service discovery
  annotations: {proxy-body-size: 4G}
  requests: {/remote.php/dav -X PROPFIND: "> PROPFIND "}
oauth2-proxy:
  source: kubernetes/ingress-nginx, with the Service in auth-url instead of $host
  annotations: {auth-url: "http://app.default.svc/oauth2/auth", auth-signin: "https://$host/oauth2/start?rd=$escaped_request_uri"}
  requests: {/a%7E: "start?rd=%2Fa%257E", /a -b session=1: "200"}
onlyoffice:
  source: ONLYOFFICE/Kubernetes-Docs
  annotations: {rewrite-target: /$2, use-regex: "true", x-forwarded-prefix: /docs, proxy-body-size: 100m}
  path: /docs(/|$)(.*)
  base: /docs
  requests: {/docs/welcome: "> x-forwarded-prefix: /docs"}
phpmyadmin:
  source: helm/charts
  annotations: {rewrite-target: /}
  requests: {/js/a.js: "> GET /js/a.js "}
pomerium:
  source: helm/charts
  annotations: {backend-protocol: HTTPS, proxy-buffer-size: 16k}
  requests: {/long-header: "> tls"}
rancher:
  source: rancher/rancher
  annotations: {proxy-connect-timeout: "30", proxy-read-timeout: "1800", proxy-send-timeout: "1800"}
  requests: {"/k8s/exec -H Connection:Upgrade -H Upgrade:SPDY/3.1": "> upgrade: SPDY/3.1"}
sentry:
  source: sentry-kubernetes/charts
  annotations: {use-regex: "true"}
  path: /api/[1-9][0-9]*/(.*)
  base: /api/7
  requests: {/api/12/envelope/: "> GET /api/12/envelope/ "}
sonarqube:
  source: helm/charts
  annotations: {proxy-body-size: 8m}
  requests: {/api/ce/submit -d @large: "200"}
synapse:
  source: element-hq/ess-helm
  annotations: {proxy-body-size: 100M}
  requests: {/_matrix/federation/v1/event/%24a%2Db%3aa.test: "/%24a%2Db%3aa.test "}
zitadel:
  source: zitadel/zitadel-charts
  annotations: {backend-protocol: GRPC}
  requests: {/ui/console: HTTP/2.0}

# Common settings that belong to no application.
plain:
  requests: {'/query?q=up{job="a"}>0': '> GET /query?q=up{job="a"}>0 '}
moved:
  annotations: {rewrite-target: "https://new.$host/$1", ssl-redirect: "false"}
  path: /old/(.*)
  requests: {"/old/a%20b?c=d": "location: https://new.moved.test/a%20b?c=d"}
  base: null
query:
  annotations: {rewrite-target: "/index.php?page=$1"}
  path: /(.*)
  requests: {"/a%26b?c=d": "page=a%26b&c=d", /a&b: "page=a&b"}
  base: null
below:
  annotations: {app-root: /app, proxy-redirect-from: "http://$host/", proxy-redirect-to: "https://$host/app/",
    proxy-cookie-path: / /app/, proxy-cookie-domain: inside below.test}
  path: /app
  base: /app
  requests: {/: "location: https://below.test/app", /app/login: "Path=/app/x; Domain=below.test"}
mesh:
  annotations: {upstream-vhost: $service_name.$namespace.svc.cluster.local}
  requests: {/: "> host: app.default.svc.cluster.local"}
