#!/bin/bash
# Removes what the dead node $NODE has left in the shared kernel, as a reboot would: loop devices and cgroups.
set -euo pipefail
shopt -s nullglob

# Detaches a loop device, after those on top of it: kubelet puts one on each raw block volume.
detach() {
    local upper
    for upper in $(losetup --noheadings --output=NAME --associated "$1"); do
        detach "$upper"
    done
    losetup --detach "$1"
}

for record in "$NODE"/run/initiator/volumes/*; do
    device=loop$(sed -n 's/.*"loopNumber": *\([0-9]*\).*/\1/p' "$record")
    # The number may have passed to another program since.
    if grep -qsF "/basalt:$(basename "$record" .json)" "/sys/block/$device/loop/backing_file"; then
        detach "/dev/$device"
    fi
done
if [ -e "$NODE/cgroups" ]; then
    while read -r cgroup; do
        [ ! -d "$cgroup" ] || find "$cgroup" -type d -delete
    done <"$NODE/cgroups"
fi
rm -rf "$NODE/run" "$NODE/cgroups"
