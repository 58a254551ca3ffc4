#!/bin/bash
# build-image.sh OUT PACKAGES: makes what Arm guests boot from, out of a folder of unpacked arm64 packages.
#
# OUT/vmlinuz-4k, OUT/vmlinuz-16k  Debian's kernel with each page size
# OUT/initrd-4k, OUT/initrd-16k    busybox and the modules that reach the root disk
# OUT/root.ext4                    the packages, the agent of ../guest and the modules of both kernels
#
# No Arm program runs here. The few files that the packages' scripts would make are made by hand.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
guest=$(cd "$(dirname "$0")/../guest" && pwd)
out=$1 packages=$2
work=$out/build
root=$work/root
boot_modules=(virtio_pci virtio_blk virtio_net virtio_console ext4 crc32c_generic overlay)
more_modules=(nvme nvme-tcp xfs libcrc32c loop fuse configfs 9p 9pnet_virtio)

# `closure VERSION MODULE...` lists the modules' files with all that they need, in the order of loading.
closure() {
    modprobe --config /dev/null -d "$root" -S "$1" --show-depends -a "${@:2}" | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'
}

add_kernel() {
    local version=$1 name=$2 initrd=$work/initrd-$2 file
    mv "$root/boot/vmlinuz-$version" "$out/vmlinuz-$name"
    depmod -b "$root" "$version"
    closure "$version" "${boot_modules[@]}" "${more_modules[@]}" >"$work/needed"
    find "$root/lib/modules/$version" -name '*.ko*' | grep -vxFf "$work/needed" | xargs -d '\n' rm
    # An emulated processor is slow at xz.
    find "$root/lib/modules/$version" -name '*.ko.xz' -exec xz -d {} +
    depmod -b "$root" "$version"

    mkdir -p "$initrd"/{bin,dev,proc,sys,lower,upper,new,modules}
    cp "$root/bin/busybox" "$initrd/bin/"
    closure "$version" "${boot_modules[@]}" | while read -r file; do
        cp "$file" "$initrd/modules/"
        echo "${file##*/}"
    done >"$initrd/modules/order"
    install -m 755 "$guest/init" "$initrd/init"
    (cd "$initrd" && find . | cpio -o -H newc --quiet >"$out/initrd-$name")
}

rm -rf "$work"
mkdir -p "$work"
cp -a "$packages" "$root"
for path in "$root"/lib/modules/*; do
    case $path in
    *-16k) add_kernel "${path##*/}" 16k ;;
    *) add_kernel "${path##*/}" 4k ;;
    esac
done

mkdir -p "$root"/{dev,proc,sys,run,tmp,mnt,root,etc/nvme}
for name in awk find hostname poweroff sed; do
    ln -sf /bin/busybox "$root/usr/bin/$name"
done
ln -sf bash "$root/bin/sh"
echo root:x:0:0:root:/root:/bin/bash >"$root/etc/passwd"
echo root:x:0: >"$root/etc/group"
echo "127.0.0.1 localhost guest" >"$root/etc/hosts"
echo nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001 >"$root/etc/nvme/hostnqn"
echo 00000000-0000-4000-8000-000000000001 >"$root/etc/nvme/hostid"
install -m 755 "$guest/agent" "$root/basalt-agent"
install -m 755 "$guest/host-call" "$root/usr/bin/host-call"
rm -rf "${root:?}"/boot "$root"/usr/lib/linux-image-* "$root"/var/{cache,lib}/apt "$root"/usr/share/{doc,man,locale}
rm -f "$out/root.ext4"
truncate -s 1G "$out/root.ext4"
mke2fs -q -t ext4 -b 4096 -O '^has_journal,^metadata_csum' -m 0 -d "$root" "$out/root.ext4"
rm -rf "$work"
