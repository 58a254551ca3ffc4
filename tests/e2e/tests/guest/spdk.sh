# Linux on targets that SPDK's client has made. ../doors/spdk.rs sets NQN, SECRET and two PORTS.

fail() { echo "FAILED: $*"; dmesg | tail -20; exit 1; }
# Calls are separated by a plus sign.
rpc() { host-call rpc "$@" || fail "$*"; }
fabric=(-t tcp -a 10.0.2.2 -q "$NQN:guest")
connect() { nvme connect "${fabric[@]}" --nr-io-queues=1 -n "$NQN:$1" -s "${@:2}"; }
has_mib() { [ -b "/dev/$1" ] && [ "$(<"/sys/block/$1/size")" = $(($2 << 11)) ]; }
await_disk() { eventually 120 "$1 has $2 MiB" has_mib "$@" || fail "$1"; }
await_end() { eventually 120 "$1 is gone" test ! -e "/dev/$1" || fail "$1 stays"; }
put() { dd if="$1" of="/dev/$2" bs=256k count=1 oflag=direct conv=fsync status=none; }
holds() { dd if="/dev/$1" bs=256k count=1 iflag=direct status=none | cmp - /run/data; }
read -r first second <<<"$PORTS"
modprobe -a nvme-tcp virtio_scsi virtio_blk sd_mod || fail "modules"
head -c 256k /dev/urandom >/run/data

# Each subsystem has its own listener and its own hosts.
connect open "$first" || fail "connect"
connect closed "$second" --dhchap-secret="$SECRET" || fail "connect with the key"
listed=$(nvme discover "${fabric[@]}" -s "$first" | awk '/^(trsvcid|subnqn)/ { print $2 }' | xargs)
[ "$listed" = "$second $NQN:closed $first $NQN:open" ] || fail "discovery: $listed"
! connect open "$second" || fail "a host came in at another subsystem's listener"
! connect closed "$second" --duplicate-connect || fail "a host came in without its key"
grep -q SPDK_Controller1 /sys/class/nvme/nvme0/model || fail "the model"
await_disk nvme0n1 16
put /run/data nvme0n1 || fail "write"

# This volume is written and read through all that follows.
until [ -e /run/enough ]; do
    { put /run/data nvme0n1 && holds nvme0n1; } || fail "I/O"
    pause 0.3 "the load leaves the emulated CPU some time"
done &
rpc bdev_lvol_snapshot store/volume snapshot + bdev_lvol_clone store/snapshot clone + \
    nvmf_subsystem_add_ns "$NQN:closed" store/clone + bdev_lvol_resize store/volume 32 + \
    vhost_scsi_controller_add_target vhost.0 5 Malloc2
await_disk nvme1n2 16
holds nvme1n2 || fail "the clone"
await_disk nvme0n1 32

# One device behind vhost-scsi, and read-only behind vhost-blk.
await_disk sda 8
await_disk sdb 12
block=$(grep -l Malloc1 /sys/block/vd*/serial | cut -d/ -f4)
{ put /run/data sda && ! put /dev/zero "$block" && holds "$block"; } || fail "vhost"

# Deleted devices leave their targets, and a listener takes its connections with it.
rpc bdev_malloc_delete Malloc2 + bdev_lvol_delete store/clone
await_end sdb
await_end nvme1n2
rpc nvmf_subsystem_remove_listener "$NQN:closed" -t tcp -a 127.0.0.1 -s "$second"
eventually 120 "the connection ends" grep -qv live /sys/class/nvme/nvme1/state || fail "it stays"
rpc nvmf_delete_subsystem "$NQN:closed"
{ touch /run/enough && wait $!; } || fail "the load"
! dmesg | grep -E 'nvme0: .*(recovery|Reconnecting)' || fail "the other subsystem was disturbed"
nvme disconnect-all
