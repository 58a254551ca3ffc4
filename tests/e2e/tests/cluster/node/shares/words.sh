# More words of a machine's shell. The test's network namespace routes between guests and server pods.

# start_pod INDEX COMMAND...: runs a server at 10.65.INDEX.2, and points the Service at it. The
# second node's server sees the guests at other addresses, as with an overlay network.
start_pod() {
    local index=$1 port
    port=$(sed -n 's/.*server: .*://p' kubeconfig | head -n 1)
    # Closing sockets can keep the network of the last pod for minutes.
    quietly ip link delete "pod$index" || true
    unshare --net --pid --fork --kill-child bash -ec "
        ip link set lo up
        ip link add eth0 up type veth peer name pod$index netns /proc/1/ns/net
        ip address add 10.65.$index.2/24 dev eth0
        ip route add default via 10.65.$index.1
        outside='nsenter --net=/proc/1/ns/net'
        \$outside ip address add 10.65.$index.1/24 dev pod$index
        \$outside ip link set pod$index up
        \$outside socat UNIX-LISTEN:api.sock,fork,unlink-early TCP:127.0.0.1:$port &
        socat TCP-LISTEN:$port,fork UNIX:api.sock,retry &
        exec ${*:2}" &>>share.log &
    echo $! >share.pid
    echo 1 >/proc/sys/net/ipv4/ip_forward
    nft "table ip service; flush table ip service; table ip service {
        chain guests { type nat hook prerouting priority -100;
            ip daddr 10.96.0.1 tcp dport 2049 dnat to 10.65.$index.2:20490; }
        chain own { type nat hook output priority -100;
            ip daddr 10.65.$index.2 tcp dport 2049 dnat to 10.65.$index.2:20490; }
        chain overlay { type nat hook postrouting priority 100;
            oifname pod1 snat to ip saddr map { 10.66.0.2 : 10.67.0.2, 10.66.1.2 : 10.67.1.2 }; }; }"
}
# start_plain_pod INDEX FOLDER: runs Ganesha alone, with its defaults for I/O.
start_plain_pod() {
    echo "NFS_CORE_PARAM { NFS_Port = 20490; Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }
        NFSv4 { Graceless = true; RecoveryRoot = /var/run/ganesha; }
        EXPORT { Export_Id = 1; Path = \"$2\"; Pseudo = /; Protocols = 4; SecType = sys; Squash = none;
            Access_Type = RW; FSAL { Name = VFS; } }" >plain.conf
    start_pod "$1" ganesha.nfsd -F -L STDERR -f "$PWD/plain.conf" -p "$PWD/plain.pid"
}
# Refuses connections, as kube-proxy does for a Service without a pod. Nothing listens on the test's own tap0.
remove_endpoint() {
    nft "flush chain ip service guests
        add rule ip service guests ip daddr 10.96.0.1 tcp dport 2049 dnat to 10.66.0.1:20490"
}
# Prints the steps of this machine's servers, each after its Unix time. Ganesha logs whole seconds.
server_steps() {
    local time text steps='Starting|IN GRACE|SERVER INITIALIZED|reclaim complete'
    [ -e share.log ] || return 0
    sed -nE -e 's#^([0-9-]+T[0-9:.]+Z) .*the share has changed#\1 supervisor:#p' \
        -e "/$steps/"'s#^(..)/(..)/(....) ([0-9:]{8}) .*:EVENT : *#\3-\2-\1T\4 Ganesha: #p' share.log |
        uniq -f 1 | while read -r time text; do echo "$(date -d "$time" +%s.%N) $text"; done
}
# Without grace.c, Ganesha checks a grace period twice at its start and then every 10 s: six times at most.
grace_is_checked_often() {
    awk '/Now IN GRACE/ { count = 0 } /check grace/ && ++count > 6 { seen = 1 } END { exit !seen }' share.log
}
supervisor() { pgrep -P "$(<share.pid)"; }
ganesha() { pgrep -P "$(supervisor)" ganesha; }
cut_api() {
    local relays
    relays=$(pgrep -d , -P "$(supervisor)" socat)
    { pgrep -P "$relays"; tr , '\n' <<<"$relays"; } | xargs kill -STOP
}
# end_pod SIGNAL
end_pod() {
    kill "-$1" "$(supervisor)"
    await not supervisor
}
memory_kib() { awk '/^VmRSS/ { sum += $2 } END { print sum }' "/proc/$(supervisor)/status" "/proc/$(ganesha)/status"; }

# work NAME COMMAND...: starts a workload, which leaves its exit status in NAME.ended.
work() {
    (set +e; "${@:2}"; echo $? >"$1.ended") &>"$1.log" &
    await test -s "$1.count"
}
# Writes through the cache, so that the server holds unstable data most of the time, and reads it back.
verify_rounds() {
    local count=0
    until [ -e stop ]; do
        fio --name=share --thread --filename="$1.$((++count))" --size=2m --bs=64k --rw=randwrite --rate=,256k \
            --sync_file_range=write:1 --end_fsync=1 --fallocate=none --verify=crc32c >fio.out || return
        echo $count >fio.count
    done
}
has_count() { compgen -G '*.ended' || [ -s "$1" ]; }
# Waits for a whole round of each workload with locks, and prints the pauses since the last call.
await_work() {
    local file
    for file in {hold,contend,append}.count; do
        [ -e "$file" ] || continue
        for _ in 1 2; do rm -f "$file"; await has_count "$file"; done
    done
    not compgen -G '*.ended'
    grep -Hs . ./*.pauses | xargs
    rm -f ./*.pauses
}
# Each lock that the kernel calls lost needs a workload that held none at that moment: see client.pl.
no_lock_was_lost() {
    local line form='([0-9]+\.[0-9]+)\].* lost ([0-9]+) locks'
    dmesg >kernel.out
    while read -r line; do
        echo "$line"
        [[ $line =~ $form ]] || return
        (($(grep -lsxF "${BASH_REMATCH[1]}" ./*.excuses | wc -l) >= BASH_REMATCH[2])) || return
    done < <(grep -i 'lost.*locks\|reclaim failed' kernel.out)
}
end_work() {
    local file
    touch stop
    for file in *.count; do
        await test -s "${file%.count}.ended"
        grep -qx 0 "${file%.count}.ended"
    done
}
