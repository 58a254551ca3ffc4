# A storage node and `basaltd serve` on the zoned disk ZNS: 72 zones of 2 MiB that hold 1 MiB each. QEMU
# forgets write pointers when it ends, so there is no power cut here.
ZONE_BYTES=$((2 << 20)) RAW_BYTES=$((72 << 20))

crash() { kill -KILL "$daemon" && ! wait "$daemon"; }
metric() { curl -s 127.0.0.1:9100/metrics | awk -v name="basalt_zoned_$1{" 'index($1, name) == 1 { printf "%d", $2 }'; }
# `stripes ROUND` writes 48 stripes of 512 KiB to $disk and to /run/expected, without a flush. The data names
# its round and offset. Each round skips 32 KiB more of each stripe, so every zone keeps some live data.
stripes() {
    local skip=$(($1 % 10 * 32))
    fio --rw=write:${skip}k --bs=$((512 - skip))k --offset=$((12288 + skip))k --number_ios=48 \
        --verify=pattern --verify_pattern="0x5a5a5a5a5a5a5a$1%o" --do_verify=0 --verify_state_save=0 \
        --name=disk --filename="$disk" --ioengine=libaio --direct=1 --iodepth=8 \
        --name=copy --filename=/run/expected >/run/fio.log || { cat /run/fio.log; fail fio; }
}
is_intact() { dd if="$disk" bs=1M skip=12 count=24 iflag=direct status=none | cmp - /run/expected 0 12M; }
# `churn TENS` writes more than the disk holds, and kills the daemon under I/O.
churn() {
    for round in 0 1 2; do stripes "$1$round"; done
    rm -f /run/enough
    load 4
    stripes "${1}3"
    curl -s 127.0.0.1:9100/metrics | grep ^basalt_zoned
    [ "$(metric medium_written_bytes_total)" -gt $RAW_BYTES ] || fail "no zone was used twice"
    [ "$(metric moved_bytes_total)" -gt 0 ] || fail "no garbage was collected"
    crash
    start
    goes_on
    touch /run/enough
    wait "$writer"
    survived /run/acknowledged
    is_intact
}
# Write commands that the disk has seen, and its write pointers.
fingerprint() { nvme smart-log "$raw" | grep host_write_commands && blkzone report "$raw" | grep -o 'wptr [^ ]*'; }
serves() {
    : >/run/basaltd.log
    "${serve[@]}" "$1" >>/run/basaltd.log 2>&1 &
    daemon=$!
    eventually 180 "basaltd is ready or has failed" grep -qE '^(ready|basaltd:)' /run/basaltd.log
    grep -qx ready /run/basaltd.log
    NQN=$ALONE connect --nr-io-queues=2
}
ALONE=nqn.2026-01.storage.basalt:zoned
serve=(basaltd serve --cores "0,1" --allow-any-host --no-pin --listen "$ADDRESS:$PORT" --nqn "$ALONE" --device)

modprobe -a vfio_iommu_type1 vfio-pci
namespace raw ZNS 1
truncate --size 36M /run/expected
# The node lists blank disks by name.
export BASALT_DISK_DIR=/run/disks
mkdir $BASALT_DISK_DIR
ln -s "$raw" $BASALT_DISK_DIR/1-zoned
truncate --size 8M $BASALT_DISK_DIR/2-plain

step "foreign data in a middle zone is protected"
dd if=/dev/urandom of="$raw" bs=4k count=1 seek=$((20 * ZONE_BYTES / 4096)) oflag=direct status=none
before=$(fingerprint)
refused --force basaltd pool wipe "$raw"
refused --force basaltd disk bind serial:ZNS
refused --force "${serve[@]}" "file,path=$raw"
start
host-call pools kernel=serial:ZNS
host-call await node /conditions=DiskHoldsForeignData /blankDisks/0=2-plain
crash
[ "$(fingerprint)" = "$before" ] || fail "a refused disk has changed"
basaltd pool wipe "$raw" --force "$raw"

step "a pool under the kernel's driver"
start
host-call await node /phase=Online
host-call volume
attach
churn 1

step "the same pool under VFIO"
host-call pools vfio=serial:ZNS
runs_under vfio
is_intact
churn 2

step "back under the kernel's driver"
host-call pools kernel=serial:ZNS
runs_under kernel
is_intact
survived /run/acknowledged
nvme disconnect-all
crash

step "checks write nothing, and a wipe needs the pool's name"
namespace raw ZNS 1
before=$(fingerprint)
pool=$(basaltd pool inspect --json "$raw" | jq -r .pool)
refused --destroy-pool basaltd pool wipe "$raw" --force "$raw"
basaltd disk bind serial:ZNS
basaltd pool check serial:ZNS
basaltd disk release serial:ZNS
namespace raw ZNS 1
[ "$(fingerprint)" = "$before" ] || fail "a check has written"
basaltd pool wipe "$raw" --destroy-pool "$pool"
[ "$(blkzone report "$raw" | grep -c '(em)')" = 72 ] || fail "a wiped disk has zones that are not empty"
ln -sf "$raw" $BASALT_DISK_DIR/0-wiped
start
host-call await node /blankDisks/0=0-wiped
crash
unset BASALT_DISK_DIR

step "served alone by one driver, then by the other"
basaltd disk bind serial:ZNS
serves nvme,serial=ZNS
stripes 30
nvme disconnect-all
crash
basaltd disk release serial:ZNS
namespace raw ZNS 1
serves "file,path=$raw"
is_intact
! dmesg | grep "DMAR.*fault addr" || fail "a disk has reached for memory that was not mapped"
