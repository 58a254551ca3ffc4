# A guest that migrates under fio. Its disk of 64 MiB is a volume on virtio-blk or virtio-scsi.
set -euo pipefail
find_disk() { sys=$(grep -lx $((64 << 11)) /sys/block/*/size) && sys=${sys%/size}; }
identity() { cat "$sys/serial" 2>/dev/null || sg_inq --page=0x80 "$disk"; }
writes() { awk '{ print $5 }' "$sys/stat"; }
wrote_over() {
    (($(writes) > $1)) && return
    kill -0 "$fio" || exit
    return 1
}
# Waits until fio has written and verified some more.
progress() { eventually 120 "fio writes" wrote_over $(($(writes) + 200)); }

modprobe -a sd_mod virtio_scsi
eventually 120 "the disk is there" find_disk
disk=/dev/${sys##*/}
before=$(identity)
cd /run
head -c 1M /dev/urandom >early
dd if=early of="$disk" bs=1M oflag=direct
# The guest never writes to the buffers of the second job, so only the dirty log tells QEMU of them.
fio --trigger-file=/run/enough --filename="$disk" --direct=1 --ioengine=libaio --iodepth=16 --time_based --runtime=1000 \
    --name=load --offset=1M --rw=randwrite --bsrange=4k-16k --rate_iops=300 --verify=crc32c --verify_backlog=64 --verify_fatal=1 \
    --name=reads --size=1M --rw=randread --bs=16k --rate_iops=50 &
fio=$!
progress
for step in "migrate-and-fail node-1 node-2" "migrate node-1 node-2" "keep-only node-2" "migrate node-2 node-1" "keep-only node-1"; do
    echo "$step"
    # shellcheck disable=SC2086 # A hook with its arguments.
    host-call $step
    progress
    [ "$(identity)" = "$before" ]
    dd if="$disk" bs=1M count=1 iflag=direct status=none | cmp - early
done
touch enough
wait "$fio"
[ "$(dmesg | grep -c 'I/O error\|is not a head')" = 0 ]
