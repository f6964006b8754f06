# A cluster of three kernels.
. tests/vm/lib.sh
cluster

step "the newest kernel joins"
vm up c --kernel newest
join c
healthy a b c
for machine in a b c; do on $machine 'uname -r; skep net verify; skep status >/dev/null'; done
on a 'env -u KUBECONFIG skep kubectl get nodes'
refused a 'PATH=/usr/bin skep kubectl get nodes' 'kubectl is not installed'

vm down c
kubectl delete node c
