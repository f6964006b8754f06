# What happens to machines: hangs, clocks, full memory, reboots and power cuts.
. tests/vm/lib.sh
cluster

# run NAME SPEC COMMANDS: starts a pod on b. SPEC is more YAML for its container, then for the pod.
run() {
    put a /root/pod.yaml <<END
{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {scenario: life}}, spec: {nodeSelector: {kubernetes.io/hostname: b},
 restartPolicy: Never, containers: [{name: c, image: 'busybox:1', command: [sh, -c, '$3'], $2}}
END
    kubectl apply -f /root/pod.yaml
}
logs_have() { kubectl logs "$1" | grep "$2"; }
has_state() { kubectl "get pod $1 -o 'jsonpath={.status}'" | grep "$2"; }
restarts() { on b 'systemctl show --property=NRestarts --value skep-node'; }
has_restarted() { [ "$(restarts)" -gt "$1" ]; }

step "the units are ready, and feed the watchdog"
for unit in skep-server skep-node; do on a "systemctl show $unit | grep -E '^(Type=notify|SubState=running|WatchdogUSec=2min)$' | wc -l | grep -x 3"; done
on b '! grep -a NOTIFY_SOCKET /proc/$(pgrep -x containerd)/environ'
before=$(restarts)
on b 'kill -STOP $(systemctl show --property=MainPID --value skep-node)'

step "meanwhile, AppArmor and quotas are prepared"
put b /root/profile <<'END'
profile no-writes flags=(attach_disconnected) { file, signal, network, capability, deny /** w, }
END
on b 'apparmor_parser --replace /root/profile'
put a /root/claim.yaml <<'END'
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: small, labels: {scenario: life}},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Mi}}}}
END
kubectl apply -f /root/claim.yaml
eventually has_restarted "$before"
on b 'journalctl --unit skep-node | grep "Watchdog timeout"'
healthy b

step "AppArmor confines, a quota stops a write, and a pod that takes all memory is the one that ends"
run confined 'securityContext: {appArmorProfile: {type: Localhost, localhostProfile: no-writes}}}]' 'cat /proc/self/attr/current; touch /file'
run default '}]' 'cat /proc/self/attr/current'
run quota 'volumeMounts: [{name: v, mountPath: /v}]}], volumes: [{name: v, persistentVolumeClaim: {claimName: small}}]' \
    'dd if=/dev/zero of=/v/file bs=1M count=16'
eventually logs_have confined 'Permission denied'
eventually logs_have default 'cri-containerd.apparmor.d (enforce)'
eventually logs_have quota 'quota exceeded\|No space left'
before=$(restarts)
run hog '}]' 'dd if=/dev/zero of=/dev/null bs=1400M count=100'
eventually has_state hog 'OOMKilled\|Evicted'
[ "$(restarts)" = "$before" ] || fail "the daemon did not survive"
kubectl delete pod,pvc --selector scenario=life
healthy b

step "a machine is paused for a minute, and its clock jumps"
kill -STOP "$(cat "$SKEP_VM_DIR/b.pid")"
sleep 60
kill -CONT "$(cat "$SKEP_VM_DIR/b.pid")"
for jump in '+1 day' '-1 day'; do
    on b "date --set '$jump'" >/dev/null
    healthy b
done
kubectl wait node b --for=condition=Ready --timeout=5m

step "a graceful reboot of the node"
configure 'shutdown-grace-period: 60s'
run graceful 'volumeMounts: [{name: v, mountPath: /v}]}], volumes: [{name: v, hostPath: {path: /root}}]' \
    'trap "touch /v/terminated; exit" TERM; echo ready; sleep 9999 & wait'
eventually logs_have graceful ready
boot=$(on b 'cat /proc/sys/kernel/random/boot_id')
on b 'systemctl reboot' || true
eventually on b "! grep $boot /proc/sys/kernel/random/boot_id"
on b 'rm /root/terminated; systemctl start skep-node'
kubectl delete pod graceful
healthy

step "a power cut of all machines, under writes, after which one containerd starts slowly"
put b /usr/local/sbin/containerd <<'END'
#!/bin/sh
[ "$1" != --config ] || { touch /root/delayed; sleep 35; }
exec /usr/bin/containerd "$@"
END
on b 'chmod +x /usr/local/sbin/containerd; sync'
on a 'kubectl proxy >/dev/null & until curl --silent --fail localhost:8001/readyz >/dev/null; do sleep 1; done; n=0
    while n=$((n + 1)); curl --silent --fail --json "{\"metadata\": {\"generateName\": \"write-\"}}" \
        localhost:8001/api/v1/namespaces/default/configmaps | jq --raw-output --unbuffered .metadata.name; do :; done' \
    >"$SKEP_VM_DIR/acknowledged" 2>/dev/null &
eventually awk 'END { exit NR < 20 }' "$SKEP_VM_DIR/acknowledged"
vm down --keep-disks
vm up a &
vm up b --kernel oldest
wait $!
on a 'systemctl start skep-server'
kubectl get configmaps -o name | cut -d/ -f2 >"$SKEP_VM_DIR/stored"
! grep -vxFf "$SKEP_VM_DIR/stored" "$SKEP_VM_DIR/acknowledged" || fail "acknowledged writes were lost"
healthy
on b 'rm /root/delayed /usr/local/sbin/containerd'
configure
