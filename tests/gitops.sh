#!/bin/bash
# Shows workloads that scale to zero under Helm, and under Argo CD with self-heal. Uses kubectl's
# cluster, which must not have Argo CD: see `./x cluster up`. Exits with 1 on failure.
#
# usage: tests/gitops.sh DIR
# DIR has helm, argocd and redis-server in bin/. If it does not exist, micromamba installs them.
set -eu
[ $# = 1 ] || { sed -n '2,6s/^# \{0,1\}//p' "$0"; exit 2; }
[ -e "$1" ] || micromamba create --quiet --yes --override-channels --channel conda-forge \
    --prefix "$(realpath "$1")" 'kubernetes-helm>=4' argocd-cli redis-server
PATH=$(realpath "$1")/bin:$PATH
namespace=gitops-$$ work=$(mktemp -d /var/tmp/skep-gitops.XXXXXX) pids=() crds=() failed=0
idle_s=8
cd "$work"

finish() {
    [ ${#pids[@]} = 0 ] || kill "${pids[@]}" || true
    k get applications,deployments,services,events -o yaml >objects.yaml 2>&1 || true
    kubectl delete --wait=false "namespace/$namespace" "${crds[@]}" >/dev/null
    echo "logs: $work"
}
trap finish EXIT
trap 'exit 1' INT TERM

k() { kubectl --namespace "$namespace" "$@"; }
field() { k get "$1" -o "jsonpath={$2}"; }
free_port() { python3 -c 'import socket; print(socket.create_server(("", 0)).getsockname()[1])'; }

check() {
    local what=$1 result=pass
    shift
    echo "== $what" >>checks
    "$@" >>checks 2>&1 || result=fail failed=1
    echo "$result: $what"
}

eventually() {
    local end=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $end ] || return 1
        sleep 1
    done
}

# has_slept NAME COUNT: the workload is at zero, and was scaled there exactly this often.
has_slept() {
    [ "$(sleeps "$1")" = "$2" ] && [ "$(field "deployment/$1" .spec.replicas)" = 0 ] &&
        k wait --for=condition=Asleep --timeout=0 "service/$1"
}

sleeps() {
    k get events --field-selector "involvedObject.name=$1,reason=ScaledToZero" \
        -o 'jsonpath={range .items[*]}{.count}{"\n"}{end}' | awk '{ n += $1 } END { print n + 0 }'
}

has_slept_again() { [ "$(sleeps "$1")" -ge 2 ]; }

# rests NAME COUNT: it also has the controller's annotation, and Argo CD sees no difference.
rests() {
    local expected
    expected="Synced Healthy $(git -C repository rev-parse HEAD)"
    has_slept "$@" &&
        [ -n "$(field "deployment/$1" '.metadata.annotations.service\.skep\.io/before-sleep')" ] &&
        [ "$(field "application/$1" '.status.sync.status} {.status.health.status} {.status.sync.revision')" = "$expected" ]
}

# started NAME RELEASE: the number of containers that were started for a release.
started() {
    local set
    set=$(k get replicasets -l "app=$1,release=$2" -o 'jsonpath={.items[0].metadata.name}')
    k get events --field-selector reason=Started \
        -o 'jsonpath={range .items[*]}{.involvedObject.name}{"\n"}{end}' | grep -c "^$set-"
}

write_chart() {
    mkdir -p repository/chart/templates
    echo '{apiVersion: v2, name: web, version: 1.0.0}' >repository/chart/Chart.yaml
    echo 'release: one' >repository/chart/values.yaml
    cat >repository/chart/templates/web.yaml <<YAML
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
spec:
  {{- with .Values.replicas }}
  replicas: {{ . }}
  {{- end }}
  selector:
    matchLabels: {app: "{{ .Release.Name }}"}
  template:
    metadata:
      labels: {app: "{{ .Release.Name }}", release: "{{ .Values.release }}"}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: server
          image: busybox:1
          command: [httpd, -f, -p, "8080"]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  annotations:
    service.skep.io/idle-seconds: "$idle_s"
    service.skep.io/scale-target: deployment/{{ .Release.Name }}
spec:
  selector: {app: "{{ .Release.Name }}"}
  ports: [{port: 80, targetPort: 8080}]
YAML
    git -C repository init --quiet
    commit
}

commit() {
    git -C repository add .
    git -C repository -c user.name=test -c user.email=test@example.com commit --quiet --message release
}

# Argo CD's controller and repository server run on this machine, with CRDs that accept any field.
start_argo() {
    local kind plural redis repository
    for kind in Application AppProject; do
        plural=${kind,,}s
        kubectl create -f - <<YAML
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $plural.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: $kind, plural: $plural}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
YAML
        crds+=("crd/$plural.argoproj.io")
    done
    kubectl wait --for=condition=Established "${crds[@]}"
    k create configmap argocd-cm
    k create secret generic argocd-secret --from-literal=server.secretkey=test
    k label configmap/argocd-cm secret/argocd-secret app.kubernetes.io/part-of=argocd
    k create -f - <<YAML
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default}
spec: {sourceRepos: ["*"], destinations: [{server: "*", namespace: "*"}]}
YAML

    redis=$(free_port) repository=$(free_port)
    export ARGOCD_FAKE_IN_CLUSTER=true ARGOCD_GPG_ENABLED=false ARGOCD_PLUGINSOCKFILEPATH=$work
    redis-server --bind 127.0.0.1 --port "$redis" --save '' >redis.log 2>&1 &
    pids+=($!)
    TMPDIR=$work ARGOCD_BINARY_NAME=argocd-repo-server argocd --redis "127.0.0.1:$redis" \
        --address 127.0.0.1 --port "$repository" --metrics-port 0 >repo-server.log 2>&1 &
    pids+=($!)
    TMPDIR=$work ARGOCD_BINARY_NAME=argocd-application-controller argocd --namespace "$namespace" \
        --redis "127.0.0.1:$redis" --repo-server "127.0.0.1:$repository" --metrics-port 0 \
        --app-resync 10 --app-resync-jitter 0 >controller.log 2>&1 &
    pids+=($!)
}

# application NAME VALUES IGNORED_DIFFERENCES SYNC_OPTIONS
application() {
    k create -f - <<YAML
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: $1}
spec:
  project: default
  source: {repoURL: "file://$work/repository", path: chart, helm: {valuesObject: {$2}}}
  destination: {server: "https://kubernetes.default.svc", namespace: $namespace}
  ignoreDifferences: [$3]
  syncPolicy: {automated: {selfHeal: true}, syncOptions: [$4]}
YAML
}

release() { helm --namespace "$namespace" "$1" "$2" repository/chart --server-side=true "${@:3}"; }

echo "Helm $(helm version --short), $(argocd version --client --short)"
ignored='{group: apps, kind: Deployment, jsonPointers: [/spec/replicas]}'
resting=(argo-unset argo-ignored argo-respected argo-server-side)
{
    kubectl create namespace "$namespace"
    write_chart
    start_argo
    release install helm-unset
    release install helm-set --set replicas=2
    application argo-unset '' '' ''
    application argo-ignored 'replicas: 2' "$ignored" ''
    application argo-respected 'replicas: 2' "$ignored" RespectIgnoreDifferences=true
    application argo-server-side 'replicas: 2' "$ignored" ServerSideApply=true
    application argo-set 'replicas: 2' '' ''
} >setup.log

for name in helm-unset helm-set; do
    check "$name goes to sleep" eventually has_slept $name 1
done
check "helm upgrade succeeds without replicas" release upgrade helm-unset
check "helm upgrade succeeds with replicas" release upgrade helm-set --set replicas=2
check "helm-set starts, and sleeps again" eventually has_slept helm-set 2
check "helm-unset has stayed asleep" has_slept helm-unset 1

for name in "${resting[@]}"; do
    check "$name sleeps, Synced and Healthy" eventually rests "$name" 1
done
check "self-heal restarts argo-set, which has no ignoreDifferences" eventually has_slept_again argo-set
for name in "${resting[@]}"; do
    check "$name has stayed so" rests "$name" 1
done

echo 'release: two' >repository/chart/values.yaml
commit
k annotate applications --all argocd.argoproj.io/refresh=hard >>setup.log
check "helm upgrade to a new release succeeds" release upgrade helm-unset
check "helm-unset starts it, and sleeps again" eventually has_slept helm-unset 2
for name in "${resting[@]}"; do
    check "$name starts a new revision, and sleeps again" eventually rests "$name" 2
done

# An absence can only be shown by waiting.
sleep $((2 * idle_s))
for name in "${resting[@]}"; do
    check "$name has stayed so" rests "$name" 2
    [ "$name" = argo-unset ] && replicas=1 || replicas=2
    check "$name has started the revision's pods once" [ "$(started "$name" two)" = $replicas ]
done
exit $failed
