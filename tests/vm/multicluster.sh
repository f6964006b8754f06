# The encrypted tunnel between two linked clusters: `one` on a and b, and `two` on c.
. tests/vm/wireguard.sh
cluster
# Under emulation, the probes of these pods take much of the CPU time that a second server needs.
kubectl scale deployment/echo --replicas=0
configure 'encryption: wireguard'

step "a second cluster, without encryption"
vm up c
install_package c
on c "skep install server $images --yes --set server.cluster-cidr=10.43.0.0/16 --set node.routing=vxlan"
eventually on c 'kubectl run echo --image=skep-echo:v1 --labels=app=echo --env=POD_NAME=in-two -- serve'
on c "echo '{apiVersion: v1, kind: Service, metadata: {name: echo}, spec: {selector: {app: echo},
    ports: [{name: http, port: 80, targetPort: 8080}]}}' | kubectl create --validate=false -f -"
on c 'kubectl wait --for=condition=Ready --timeout=10m pod/echo'
target=$(on c "kubectl get pod echo -o 'jsonpath={.status.podIP}'")

# Every installed cluster calls its context skep.
on a 'sed "s/: skep$/: one/" "$KUBECONFIG"' | put a /root/one
on c 'sed "s/: skep$/: two/; s/127.0.0.1/192.0.2.12/" "$KUBECONFIG"' | put a /root/two
skep_cluster='KUBECONFIG=/root/one:/root/two skep cluster'
link="$skep_cluster link two one --path tunnel --namespaces default"

step "clusters are not linked if only one encrypts"
pod probed b sleep 1d
capture before
refused a "$link" "the same --encryption" "Nothing is linked"
has_clear || fail "the capture lacks the probes of two"
! in_clear | grep 'IP 192.0.2.1[01]\.' || fail "one has sent packets in the clear"

step "a Service moves to the other cluster, and no packet is in the clear"
mode c wireguard
eventually on c 'kubectl get node c -o yaml | grep wireguard-key'
capture after
on a "$link"
eventually is b "a=encrypted two/c=encrypted"
eventually is c "one/a=encrypted one/b=encrypted"
on c "echo '{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {name: echo}}' | kubectl create --validate=false -f -"
kubectl annotate service echo service.skep.io/clusters=local=0,two=1
pod ping b ping -i 0.1 -p a5 "$target"
client=$(kubectl "get pod ping -o 'jsonpath={.status.podIP}'")
is_served_by_two() { kubectl exec ping -- wget -qO- "$1" | tr -d '\n' | grep in-two | grep -F "$client"; }
eventually is_served_by_two echo
eventually is_served_by_two echo.default.svc.clusterset.local

step "a rotation of all keys, without loss"
all_keys() { keys; on c 'kubectl get node c -o yaml' | sed -n 's/.*wireguard-key-[01]: //p'; }
old=$(all_keys)
kubectl annotate nodes --all network.skep.io/wireguard-rotate=true
on c 'kubectl annotate node c network.skep.io/wireguard-rotate=true'
are_rotated() { [ "$(all_keys | wc -l)" = 3 ] && ! all_keys | grep -F "$old" && is b "a=encrypted two/c=encrypted"; }
eventually are_rotated
lost_none

step "without a link, the other cluster is no peer"
kubectl delete pod ping probed --now
kubectl annotate service echo service.skep.io/clusters-
on a "$skep_cluster unlink one two"
eventually is b a=encrypted
eventually is c ""
! has_clear || fail "packets in the clear: $(in_clear | head)"

vm down c
kubectl scale deployment/echo --replicas=3
configure
healthy
