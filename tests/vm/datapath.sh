# The tests of tests/netns on each kernel. SKEP_VM_TESTS is a regular expression that selects tests, and SKEP_VM_KERNELS
# a list of kernels.
. tests/vm/lib.sh

failed=
for kernel in ${SKEP_VM_KERNELS:-debian-12 debian-13 newest}; do
    vm up c --kernel "$kernel"
    step "$(on c 'uname -r')"
    vm ssh c 'install /dev/stdin /root/netns' <"$SKEP_TESTS"
    vm ssh c 'install /dev/stdin /usr/bin/busybox' </bin/busybox
    for test in $("$SKEP_TESTS" --list --format terse | sed -n 's/: test$//p' | grep -E "${SKEP_VM_TESTS:-.}"); do
        # In a mount namespace, systemd does not follow each network namespace that a test creates.
        if said=$(on c "SKEP_PROGRAM_POOL=/sys/fs/bpf/pool timeout 900 unshare --mount /root/netns --exact $test" 2>&1); then
            step "ok $test"
        elif missing=$(echo "$said" | grep -o 'this test requires .*'); then
            step "skipped $test: $missing"
        else
            step "FAILED $test: $said"
            failed="$failed $kernel:$test"
        fi
    done
    vm down c
done
[ -z "$failed" ] || fail "$failed"
