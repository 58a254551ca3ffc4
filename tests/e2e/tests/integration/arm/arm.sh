# Start of every script in an Arm guest, behind volume.sh. Variable: PAGE_KIB.
trap '[ $? = 0 ] || { echo "failed: $BASH_COMMAND"; tail -40 /run/basaltd.log 2>/dev/null; }' EXIT

# `put FILE KIB` writes a file to $disk durably, and `holds FILE KIB` compares it.
put() { dd if="$1" of="$disk" bs=64k seek="$2K" oflag=direct,seek_bytes conv=fsync status=none; }
holds() {
    dd if="$disk" bs=64k skip="$2K" count="$(stat -c %s "$1")" iflag=direct,skip_bytes,count_bytes status=none | cmp - "$1" ||
        fail "KiB $2 of $disk is not $1"
}
# Zeroes and discards 260 KiB each, which ends within a large page, and checks the blocks on both sides.
neighbours_stay() {
    local flag
    head -c 4K /dev/urandom >/run/neighbour
    head -c 260K /dev/zero >/run/zeroes
    for flag in --zeroout --verbose; do
        put /run/neighbour 1020
        put /run/neighbour 1024
        put /run/neighbour 1284
        blkdiscard --force $flag --offset 1024K --length 260K "$disk"
        holds /run/neighbour 1020
        holds /run/zeroes 1024
        holds /run/neighbour 1284
    done
}

[ "$(uname -m) $(awk '/^KernelPageSize/ { print $2; exit }' /proc/self/smaps)" = "aarch64 $PAGE_KIB" ] || fail "not the guest that was asked for"
# Files need a disk that takes O_DIRECT and punches holes.
modprobe nvme
eventually 300 "the SSD is there" test -b /dev/nvme0n1
mkfs.ext4 -q -b 4096 -O ^has_journal -E nodiscard,lazy_itable_init=1 -T largefile /dev/nvme0n1
mount -o noinit_itable /dev/nvme0n1 /mnt
