# A cluster of three kernels, and one that is too old.
. tests/vm/lib.sh
cluster

step "Debian 12's kernel is refused for what it lacks"
vm up c --kernel debian-12
install_package c
refused c 'skep install server --dry-run' 'lacks tcx'

step "the newest kernel joins"
on c sync
vm down c --keep-disks
vm up c --kernel newest
join c
healthy a b c
for machine in a b c; do on $machine 'uname -r; skep net verify; skep status >/dev/null'; done
on a 'env -u KUBECONFIG skep kubectl get nodes'
refused a 'PATH=/usr/bin skep kubectl get nodes' 'kubectl is not installed'

vm down c
kubectl delete node c
