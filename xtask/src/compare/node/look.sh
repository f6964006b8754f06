# Runs in each container. Reports what it sees as lines of NAME=VALUE, and then waits.
look() {
    echo "id=$(id)"
    echo "hostname=$(hostname)"
    echo "umask=$(umask)"
    echo "directory=$(pwd)"
    echo "arguments=$*"
    echo "oom_score_adj=$(cat /proc/self/oom_score_adj)"
    echo "limits=$(tr -s ' \n' ' ' </proc/self/limits)"
    env | sed 's/^/env./'
    grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status | sed 's/^/process./; s/:\t/=/'
    echo "sysctl=$(cat /proc/sys/net/ipv4/ip_local_port_range /proc/sys/kernel/shm_rmid_forced | xargs)"
    for file in /etc/hosts /etc/resolv.conf /etc/hostname; do echo "content.$file=$(tr '\n' '|' <$file)"; done
    # The size of a tmpfs without a limit depends on the node's reservations.
    awk '$2 !~ "^/(sys|proc|dev)?(/|$)" || $2 == "/dev/shm" {
        sub(/size=[0-9]{7,}k/, "size=NODE", $4); print "mount." $2 "=" $3, $4 }' /proc/mounts
    {
        find /v /var/run/secrets /etc/hosts /dev/termination-log -exec stat -c 'file.%n=%F %a %u:%g' {} +
        find /v -type f | while read -r file; do
            case $file in
            */token) test -r "$file" && echo "content.$file=readable" ;;
            *) echo "content.$file=$(tr '\n' '|' <"$file")" ;;
            esac
        done
    } | sed -E 's/\.\.[0-9_]+\.[0-9]+/..TIME/; s/(config\.seen=")[-0-9T:]{19}\.[0-9]{9}Z/\1TIME/'
}
look "$@" >"/out/$POD.new" 2>/dev/null
mv "/out/$POD.new" "/out/$POD"
exec sleep 100000
