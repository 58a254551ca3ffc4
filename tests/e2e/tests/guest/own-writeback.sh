# A volume that is mounted on its daemon's machine takes more through the page cache than that machine has
# memory left.
set -exo pipefail
NQN=nqn.2026-01.storage.basalt:own-writeback
pattern() { head -c 128M < <(yes writeback); }
# True once the controller with this attribute and value has a block device, which is $disk then.
has_disk() {
    local found
    found=$(grep -lsx "$2" /sys/block/nvme?n?/device/"$1") && disk=/dev/$(cut -d/ -f4 <<<"$found") && [ -b "$disk" ]
}

modprobe -a nvme nvme-tcp
eventually 60 "the SSD has a namespace" has_disk serial "basalt-ssd *"
basaltd serve --no-pin --allow-any-host --listen 127.0.0.1:4420 --nqn $NQN --device "file,path=$disk" >/run/basaltd.log 2>&1 &
daemon=$!
trap 'cat /run/basaltd.log' EXIT
eventually 120 "basaltd is ready" grep -qsx ready /run/basaltd.log
nvme connect --transport=tcp --traddr=127.0.0.1 --trsvcid=4420 --nqn=$NQN --nr-io-queues=1 --keep-alive-tmo=60
eventually 60 "the volume has a block device" has_disk subsysnqn $NQN
mkdir /run/ballast /run/volume
mkfs.ext4 -qF "$disk"
mount "$disk" /run/volume

# No early writeback: reclaim itself meets dirty pages.
echo 90 >/proc/sys/vm/dirty_ratio
echo 80 >/proc/sys/vm/dirty_background_ratio
mount -t tmpfs -o size=100% ballast /run/ballast
fallocate -l "$(awk '/MemAvailable/ { print $2 - 32768 }' /proc/meminfo)K" /run/ballast/file
pattern >/run/volume/file
sync /run/volume/file
dd if=/run/volume/file bs=1M iflag=direct | cmp - <(pattern)

# Each thread has PF_MEMALLOC_NOIO and PF_LOCAL_THROTTLE (include/linux/sched.h).
grep -x reactor-0 /proc/$daemon/task/*/comm
while read -r -a fields; do
    (((fields[6] & 0x180000) == 0x180000))
done < <(sed 's/.*) //' /proc/$daemon/task/*/stat)
[ "$(awk '/^oom_kill / { print $2 }' /proc/vmstat)" = 0 ]
grep -E '^pgscan_(kswapd|direct) [1-9]' /proc/vmstat
[ "$(dmesg | grep -c 'nvme.*\(timeout\|error recovery\)')" = 0 ]
umount /run/volume
nvme disconnect --nqn=$NQN
