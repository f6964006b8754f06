# An arm64 machine with pages of 16 KiB, as a cluster of its own. Unlike the cloud kernels, its kernel can suspend.
. tests/vm/lib.sh

# The machines have no kubectl for arm64.
kubectl() { router "$SKEP_KUBECTL" --kubeconfig "$SKEP_VM_DIR/c.kubeconfig" --server https://192.0.2.12:6443 "$@"; }

step "install a server"
vm up c --kernel arm64
on c 'ls skep_*_arm64.deb skep-echo-arm64.tar' || fail "run ./x package --arch amd64 --arch arm64, and ./x vm down"
on c 'uname -mr; getconf PAGESIZE | grep -x 16384'
install_package c
on c 'skep install server --images skep-echo-arm64.tar --timeout 15m --yes'
on c 'cat $KUBECONFIG' >"$SKEP_VM_DIR/c.kubeconfig"
kubectl get --raw /version | grep linux/arm64
kubectl get nodes --selector kubernetes.io/arch=arm64 -o name | grep -x node/c

step "the demo's workload"
kubectl apply -f deploy/demo/echo.yaml
kubectl rollout status deployment/echo --timeout=15m
healthy c
on c 'skep net verify; skep status'

step "suspend for two minutes"
containers() { kubectl get pods -o 'jsonpath={.items[*].status.containerStatuses[*].containerID}'; }
before=$(containers)
# Under QEMU, the monotonic clock keeps running, so systemd's watchdog restarts the daemons afterwards.
on c 'rtcwake --mode freeze --seconds 120' || true
eventually on c 'grep -x 1 /sys/power/suspend_stats/success'
healthy c
kubectl wait node c --for=condition=Ready --timeout=5m
[ "$(containers)" = "$before" ] || fail "containers were restarted"

vm down c
