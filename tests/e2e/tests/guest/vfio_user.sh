# Linux's NVMe driver on `basaltd serve --vfio-user`. ../doors/vfio_user.rs has the hooks.

fail() { echo "FAILED: $*"; exit 1; }
writes() { awk '{ print $5 }' /sys/block/nvme0n1/stat; }
wrote_over() { [ "$(writes)" -gt "$1" ]; }
has_mib() { [ -b $disk ] && [ "$(blockdev --getsize64 $disk)" = $(($1 << 20)) ]; }
await_mib() { eventually 120 "the disk has $1 MiB" has_mib "$1" || fail "no disk of $1 MiB"; }

disk=/dev/nvme0n1
modprobe nvme
await_mib 64
grep -q '^BSLT' /sys/class/nvme/nvme0/serial || fail "the serial number"
grep -q '^uuid\.' /sys/block/nvme0n1/wwid || fail "the UUID"
[ "$(grep -c 'nvme0q[12]$' /proc/interrupts)" = 2 ] || fail "not one vector for each processor"
nvme smart-log /dev/nvme0 >/dev/null || fail "the health log"

until [ -e /run/enough ]; do
    fio --name=load --filename=$disk --direct=1 --ioengine=libaio --iodepth=32 --rw=randwrite --size=24M \
        --bssplit=512/30:4k/50:12k/17:256k/3 --numjobs=2 --offset_increment=24M --cpus_allowed=0,1 \
        --cpus_allowed_policy=split --randseed=$RANDOM --verify=crc32c --verify_fatal=1 \
        --verify_state_save=0 >/run/fio 2>&1 || fail "$(cat /run/fio)"
done &
for event in "nvme reset /dev/nvme0" "host-call pause" "nvme reset /dev/nvme0" "nvme reset /dev/nvme0" true; do
    eventually 120 "the disk takes writes" wrote_over $(($(writes) + 1500)) || fail "no writes before $event"
    $event || fail "$event"
done
touch /run/enough
wait $! || fail "fio"

{ blkdiscard -f -o 1M $disk && blkdiscard -fz -l 1M $disk && cmp -n 2M $disk /dev/zero; } || fail "zeroes"
host-call grow
await_mib 96
head -c 4M /dev/urandom >/run/data
mkdir -p /run/disk
{ mkfs.ext4 -qF $disk && mount $disk /run/disk && cp /run/data /run/disk && umount /run/disk; } || fail "ext4"

# The driver shuts the controller down, and starts it again.
{ rmmod nvme && modprobe nvme; } || fail "reloading the driver"
await_mib 96
{ e2fsck -fn $disk && mount $disk /run/disk && cmp /run/data /run/disk/data; } || fail "the file system is damaged"
dmesg | grep -i nvme
! dmesg | grep -i 'I/O error\|nvme.*\(timeout\|dbbuf\|invalid\|not ready\)' || fail "the kernel saw errors"
