# The demo's workload on Debian 12 as it is released, with Linux 6.1 and containerd 1.6.
. tests/vm/lib.sh

vm up c --kernel debian-12
step "$(on c 'cat /etc/debian_version; uname -r' | xargs)"
install_package c
on c "skep install server $images --yes"
on c 'kubectl apply -f echo.yaml; kubectl rollout status deployment/echo --timeout=10m'
healthy c

step "no request fails during a rollout and a restart of the daemon"
on c 'kubectl run load --image=skep-echo:v1 -- load --target "\$(ECHO_SERVICE_HOST):80" --rate 5 --timeout-ms 30000 --progress'
eventually on c 'kubectl logs load | grep requests'
on c 'kubectl rollout restart deployment/echo; kubectl rollout status deployment/echo --timeout=10m'
on c 'systemctl restart skep-node'
healthy c
on c 'kubectl logs load --tail=1 | jq --exit-status "., .failed == 0"; skep net verify'
vm down c
