# A volume of the cluster behind a SCSI or NVMe controller. Variables: MODULES; DISK, the device's name;
# ID, the volume's id; MIB, its size; BEFORE, the DISK of the guest before, if there was one.
set -euxo pipefail
disk=/dev/${DISK:?}
has_mib() { [ "$(blockdev --getsize64 "$disk")" = $(($1 << 20)) ]; }
writes() { awk '{ print $5 }' "/sys/block/$DISK/stat"; }
wrote_over() {
    (($(writes) > $1)) && return
    kill -0 "$fio" || exit
    return 1
}
progress() { eventually 420 "fio writes" wrote_over $(($(writes) + 100)); }

cd /run
# shellcheck disable=SC2086 # A list.
modprobe -a $MODULES
eventually 120 "the disk appears" has_mib "$MIB"
wwid=$(cat "/sys/block/$DISK/wwid" || cat "/sys/block/$DISK/device/wwid")
[[ ${wwid//-/} == *"${ID//-/}" ]]
[ "$(head -c 512 "$disk" | tr -d '\0')" = "$BEFORE" ]
printf %s "$DISK" | dd of="$disk" conv=fsync

# 500 requests at the volume's limit of 100 per second.
SECONDS=0
fio --name=limit --filename="$disk" --direct=1 --ioengine=libaio --iodepth=128 --rw=randread --io_size=2000k
((SECONDS >= 4))

fio --trigger-file=/run/enough --name=load --filename="$disk" --offset=1M --direct=1 --ioengine=libaio \
    --iodepth=16 --rw=randwrite --bsrange=4k-256k --verify=crc32c --verify_backlog=64 --verify_fatal=1 \
    --time_based --runtime=1000 &
fio=$!
progress
host-call kill-target
progress
touch enough
wait "$fio"

host-call grow $((MIB + 16))
eventually 120 "the disk has grown" has_mib $((MIB + 16))
[ "$(dmesg | grep -c "I/O error, dev $DISK")" = 0 ]
