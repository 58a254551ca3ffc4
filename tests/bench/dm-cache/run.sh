#!/bin/bash
# run.sh KERNEL_DEB FOLDER: replays FOLDER/*.trace on dm-cache in a guest, and writes FOLDER/dm-cache.txt.
#
# `cargo xtask bench cache --traces FOLDER` writes the traces, and compares with the results once they are
# there. KERNEL_DEB is a linux-image package of Debian 12 for amd64, from `apt-get download`. A run takes
# about ten minutes. It needs busybox-static, cpio, dmsetup, gcc, kmod, qemu-system-x86 and xz-utils.
set -euo pipefail
[ $# = 2 ] || { echo "usage: $0 KERNEL_DEB FOLDER" >&2; exit 2; }
here=$(dirname "$0")
folder=$2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

mkdir -p "$root"/{bin,dev,proc,sys,modules}
cp "$folder"/*.trace "$root"
install "$here/init" "$root"
cp "$(command -v busybox)" "$(command -v dmsetup)" "$root/bin"
ldd "$root/bin/dmsetup" | grep -o '/[^ ]*' | xargs cp --parents -t "$root"
gcc -O2 -Wall -static -o "$root/bin/replay" "$here/replay.c"

dpkg --fsys-tarfile "$1" | tar -x -C "$work" --wildcards './boot/vmlinuz-*' '*/modules.*' '*/drivers/md/*' \
    '*/drivers/block/*' '*/configfs.ko*' '*crc32c*'
version=$(basename "$work"/lib/modules/*)
depmod -b "$work" "$version"
modprobe -d "$work" -S "$version" --show-depends -a crc32c_generic brd null_blk dm-zero dm-cache-smq |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r file; do
    name=$(basename "$file" .xz)
    xz -dcf "$file" >"$root/modules/$name"
    echo "$name"
done >"$root/modules/order"
(cd "$root" && find . | cpio -o -H newc --quiet) >"$work/initrd"

timeout --foreground 1800 qemu-system-x86_64 -accel tcg -m 1024 -nodefaults -display none -no-reboot \
    -kernel "$work/boot/vmlinuz-$version" -initrd "$work/initrd" -serial "file:$folder/console.log" \
    -append 'console=ttyS0 quiet no_timer_check panic=-1 mitigations=off init_on_alloc=0 tsc=reliable'
grep -q '^complete' "$folder/console.log" || { echo "the guest failed; see $folder/console.log" >&2; exit 1; }
tr -d '\r' <"$folder/console.log" | sed -n 's/^result //p' | sort -k 3 | tee "$folder/dm-cache.txt"
