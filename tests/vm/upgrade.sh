# `skep upgrade --cluster` over SSH. tests/upgrade.sh tests it from an earlier release, under load.
. tests/vm/lib.sh
cluster

step "without a key, nothing is changed"
on a 'cp /usr/bin/skep /root/new; echo another >>/root/new; rm -f /root/.ssh/id_ed25519 /root/.ssh/known_hosts'
refused a '/root/new upgrade --cluster --yes' 'nothing was changed: node b (192.0.2.11)' 'Host key verification failed'

step "upgrade, and roll back"
vm ssh a 'install --mode=600 /dev/stdin /root/.ssh/id_ed25519' <"$SKEP_VM_KEY"
on a 'ssh-keyscan -T 60 192.0.2.11 >/root/.ssh/known_hosts'
runs() { on "$1" 'tail -c 8 /opt/skep/skep | grep -ac another || true'; }
vm ssh a 'kubectl apply -f -' <deploy/examples/hello.yaml
kubectl rollout status deployment/hello --timeout=10m
on a "env -u KUBECONFIG /root/new upgrade --cluster --yes --check 'skep kubectl exec deploy/hello -- wget -qO- hello'"
[ "$(runs a) $(runs b)" = "1 1" ] || fail "a machine was not upgraded"
healthy
on a '/root/new upgrade --cluster --rollback --yes; rm /root/new'
[ "$(runs a) $(runs b)" = "0 0" ] || fail "a machine was not rolled back"
kubectl delete deployment,service hello
