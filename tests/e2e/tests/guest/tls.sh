# TLS within one guest: Linux's host against our target, and our host against Linux's nvmet. tlshd and
# nvme-cli are those of Debian 13, from /run/job/tools.tar.
NQN=nqn.2026-01.storage.basalt:tls-test
host=$(cat /etc/nvme/hostnqn)
trap '[ $? = 0 ] || tail -n 20 /run/*.log' EXIT

mkdir -p /run/tools/{dev,proc,sys,etc/nvme,run}
tar -x -C /run/tools -f /run/job/tools.tar
for folder in dev proc sys etc/nvme; do
    mount --bind "/$folder" "/run/tools/$folder"
done
nvme() { chroot /run/tools nvme "$@"; }
echo 1 >/sys/module/cryptomgr/parameters/notests
modprobe -a tls nvme-tcp nvmet-tcp brd
printf '%s\n' '[debug]' loglevel=1 '[authenticate]' keyrings=.nvme >/run/tools/etc/tlshd.conf
chroot /run/tools tlshd --stderr >/run/tlshd.log 2>&1 &

# `key_file KEY [LINE...]` writes the file that both of our programs read.
key_file() { (umask 077 && printf '%s\n' "host = $host" "key = $1" "${@:2}" >/run/host.psk); }
reloads() { grep -c "were read again" /run/basaltd.log || true; }
require() {
    local before
    before=$(reloads)
    key_file "$@"
    kill -HUP "$daemon"
    eventually 60 "the daemon has read the file" exceeds reloads "$before"
}
# `insert KEY VERSION` gives a key to the kernel, and prints its serial number.
insert() { nvme check-tls-key --insert --identity="$2" --keydata="$1" --subsysnqn="$NQN" --hostnqn="$host" | awk '{ print "0x" $NF }'; }
round_trip() {
    head -c 1048576 /dev/urandom >/run/data
    dd if=/run/data of="$disk" bs=256k oflag=direct status=none
    dd if="$disk" bs=256k count=4 iflag=direct status=none | cmp - /run/data || fail "the data differs"
}
disconnect() { nvme disconnect --nqn="$NQN" >/dev/null; }
is_refused() {
    # shellcheck disable=SC2086 # Lists of options.
    ! nvme connect $fabric --nqn="$NQN" "$@" >/dev/null 2>&1 && eventually 60 "Linux has no controller" no_controllers
}

key=$(nvme gen-tls-key)
secret=$(nvme gen-dhchap-key --nqn="$host")
key_file "$key"
serve() {
    basaltd serve --no-pin --nqn=$NQN --device=ram,size=8MiB --tls-psk=/run/host.psk --listen="$ADDRESS:$PORT" "$@" \
        >/run/basaltd.log 2>&1 &
    daemon=$!
    eventually 180 "basaltd is ready" grep -qsx ready /run/basaltd.log
}
serve

step "the commands of the guide"
is_refused || fail "a host in clear text is in"
insert "$key" 1 >/dev/null
connect --tls
round_trip
disconnect

# Keys of 48 bytes cannot be tried: this tlshd computes every binder with SHA-256 (ktls-utils, pull request 86).
for version in 0 1; do
    step "an identity of version $version, with digests"
    key=$(nvme gen-tls-key)
    serial=$(insert "$key" $version)
    is_refused --tls --tls_key="$serial" || fail "a host with a wrong key is in"
    require "$key"
    connect --tls --tls_key="$serial" --hdr-digest --data-digest
    round_trip
    disconnect
done

step "TLS and DH-HMAC-CHAP together"
kill "$daemon" && wait "$daemon"
(umask 077 && printf '%s\n' "host = $host" "secret = $secret" >/run/host.dhchap)
serve --dhchap=/run/host.dhchap
is_refused --tls --tls_key="$serial" || fail "a host without its secret is in"
connect --tls --tls_key="$serial" --dhchap-secret="$secret"
round_trip
disconnect

step "our host and nvmet"
mountpoint -q /sys/kernel/config || mount -t configfs configfs /sys/kernel/config
cd /sys/kernel/config/nvmet || fail "no nvmet"
mkdir "subsystems/$NQN" "subsystems/$NQN/namespaces/1" ports/1
echo 1 >"subsystems/$NQN/attr_allow_any_host"
echo -n /dev/ram0 >"subsystems/$NQN/namespaces/1/device_path"
echo 1 >"subsystems/$NQN/namespaces/1/enable"
echo tcp >ports/1/addr_trtype
echo ipv4 >ports/1/addr_adrfam
echo "$ADDRESS" >ports/1/addr_traddr
echo 4430 >ports/1/addr_trsvcid
echo tls1.3 >ports/1/addr_tsas
ln -s "$PWD/subsystems/$NQN" ports/1/subsystems/
verify() { kubectl-basalt verify --size=512KiB --overwrite --address="$ADDRESS:4430" --nqn=$NQN "$@" >/run/verify.log 2>&1; }
key=$(nvme gen-tls-key)
key_file "$key" "derivation = compat"
! verify --tls-psk=/run/host.psk || fail "verify with a key that nvmet lacks"
insert "$key" 1 >/dev/null
verify --tls-psk=/run/host.psk || fail "verify with the key"
