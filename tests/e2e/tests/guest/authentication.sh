# DH-HMAC-CHAP within one guest: Linux's host against our target over TCP and RDMA, and our host against
# Linux's nvmet.
NQN=nqn.2026-01.storage.basalt:authentication-test
host=$(cat /etc/nvme/hostnqn)
trap '[ $? = 0 ] || { tail -n 20 /run/*.log; dmesg | tail -n 20; }' EXIT

# One secret of each transform, made by nvme-cli.
secrets=()
for transform in 0 1 2 3; do
    secrets+=("$(nvme gen-dhchap-key --hmac=$transform --nqn="$host")")
done
# `host_file SECRET [LINE...]` writes the file that both of our programs read.
host_file() { (umask 077 && printf '%s\n' "host = $host" "secret = $1" "${@:2}" >/run/host); }
logged() { grep -c "$1" /run/basaltd.log || true; }
reloads() { logged "were read again"; }
# `require SECRET [LINE...]` changes the credentials of the running daemon.
require() {
    local before
    before=$(reloads)
    host_file "$@"
    kill -HUP "$daemon"
    eventually 60 "the daemon has read the file" exceeds reloads "$before"
}
is_ready() { grep -qsx ready /run/basaltd.log; }
logins() { dmesg | grep -c "qid 0: authenticated with" || true; }
round_trip() {
    head -c 65536 /dev/urandom >/run/data
    dd if=/run/data of="$disk" bs=64k oflag=direct status=none
    dd if="$disk" bs=64k count=1 iflag=direct status=none | cmp - /run/data || fail "the data differs"
}
disconnect() { nvme disconnect --nqn="$NQN" >/dev/null; }
is_refused() {
    # shellcheck disable=SC2086 # Lists of options.
    ! nvme connect $fabric --nqn="$NQN" "$@" >/dev/null 2>&1 && eventually 60 "Linux has no controller" no_controllers
}

# Linux tests a group when it first uses it, in the middle of a transaction (`alg_test` in crypto/testmgr.c).
# An emulated processor needs longer for the large ones than a transaction may take.
echo 1 >/sys/module/cryptomgr/parameters/notests
modprobe -a nvme-tcp nvme-rdma crc32_generic rdma_rxe rdma_ucm dummy nvmet-tcp brd
ip link add name fabric type dummy
ip address add "$ADDRESS/24" dev fabric
ip link set fabric up
rdma link add rxe0 type rxe netdev fabric
eventually 60 "the device has a GID" grep -qs ':ffff:0a09:' /sys/class/infiniband/rxe0/ports/1/gids/{0,1}
host_file "${secrets[0]}"
basaltd serve --no-pin --nqn=$NQN --device=ram,size=8MiB --dhchap=/run/host \
    --listen="$ADDRESS:$PORT" --listen="rdma://$ADDRESS:$PORT" >/run/basaltd.log 2>&1 &
daemon=$!
eventually 180 "basaltd is ready" is_ready

hashes=(sha256 sha384 sha512)
round=0
for group in null ffdhe2048 ffdhe3072 ffdhe4096 ffdhe6144 ffdhe8192; do
    hash=${hashes[round % 3]} own=${secrets[round % 4]} other=${secrets[(round + 1) % 4]}
    step "both directions with $hash and $group"
    require "$own" "controller-secret = $other" "hashes = $hash" "groups = $group"
    connect --nr-io-queues=1 --dhchap-secret="$own" --dhchap-ctrl-secret="$other"
    dmesg | grep -F "authenticated with hash hmac($hash) dhgroup $group" >/dev/null || fail "Linux used other algorithms"
    round_trip
    disconnect
    round=$((round + 1))
done
[ "$(dmesg | grep -c 'controller authenticated')" = 6 ] || fail "Linux did not authenticate the controller"

step "missing and wrong secrets"
require "${secrets[0]}" "controller-secret = ${secrets[1]}"
is_refused || fail "a host without a secret is in"
is_refused --dhchap-secret="${secrets[2]}" || fail "a host with a wrong secret is in"
is_refused --dhchap-secret="${secrets[0]}" --dhchap-ctrl-secret="${secrets[2]}" || fail "Linux takes a wrong controller"
[ "$(logged "the host's secret is wrong")" = 1 ] || fail "the log does not name the wrong secret"

step "a rotation under writes"
connect --nr-io-queues=2 --dhchap-secret="${secrets[0]}"
controller=$(echo /sys/class/nvme/nvme*)
id=$(cat "$controller/cntlid")
(while [ ! -e /run/stop ]; do round_trip; done) &
writer=$!
require "${secrets[3]}" "previous-secret = ${secrets[0]}"
before=$(logins)
echo -n "${secrets[3]}" >"$controller/dhchap_secret"
eventually 60 "Linux has authenticated again" exceeds logins "$before"
pause 3 "Linux reports nothing when its I/O queues have followed"
require "${secrets[3]}"
round_writes=$(writes)
eventually 60 "writes go on" exceeds writes $((round_writes + 2))
touch /run/stop
wait $writer || fail "a write failed"
{ is_live && [ "$(cat "$controller/cntlid")" = "$id" ]; } || fail "the host had to connect again"
disconnect

step RDMA
require "${secrets[1]}" "controller-secret = ${secrets[2]}"
fabric="--transport=rdma --traddr=$ADDRESS --trsvcid=$PORT"
is_refused --dhchap-secret="${secrets[0]}" || fail "a host with a wrong secret is in"
connect --nr-io-queues=1 --dhchap-secret="${secrets[1]}" --dhchap-ctrl-secret="${secrets[2]}"
round_trip
disconnect
for secret in "${secrets[@]}"; do
    ! grep -qF "${secret:10:16}" /run/basaltd.log || fail "the log has a secret"
done

step "our host and nvmet"
mountpoint -q /sys/kernel/config || mount -t configfs configfs /sys/kernel/config
cd /sys/kernel/config/nvmet || fail "no nvmet"
mkdir "subsystems/$NQN" "subsystems/$NQN/namespaces/1" ports/1 "hosts/$host"
echo -n /dev/ram0 >"subsystems/$NQN/namespaces/1/device_path"
echo 1 >"subsystems/$NQN/namespaces/1/enable"
echo -n "${secrets[1]}" >"hosts/$host/dhchap_key"
echo -n "${secrets[2]}" >"hosts/$host/dhchap_ctrl_key"
echo 'hmac(sha384)' >"hosts/$host/dhchap_hash"
ln -s "$PWD/hosts/$host" "subsystems/$NQN/allowed_hosts/"
echo tcp >ports/1/addr_trtype
echo ipv4 >ports/1/addr_adrfam
echo "$ADDRESS" >ports/1/addr_traddr
echo 4430 >ports/1/addr_trsvcid
ln -s "$PWD/subsystems/$NQN" ports/1/subsystems/
verify() { kubectl-basalt verify --size=128KiB --overwrite --address="$ADDRESS:4430" --nqn=$NQN "$@" >/run/verify.log 2>&1; }
for group in null ffdhe3072; do
    echo $group >"hosts/$host/dhchap_dhgroup"
    verify --dhchap=/run/host || fail "verify with $group"
done
{ ! verify --host-nqn="$host" && grep -q -- --dhchap /run/verify.log; } || fail "verify without a secret"
host_file "${secrets[1]}" "controller-secret = ${secrets[3]}"
{ ! verify --dhchap=/run/host && grep -q "did not prove" /run/verify.log; } || fail "verify with a wrong controller secret"
