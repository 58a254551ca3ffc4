# `basaltd serve` on both namespaces of the disk TWO. IOMMU is true or false.
# MODULE, where it exists, is a vfio.ko that can run without an IOMMU.
MODULE=/run/job/vfio.ko
# Words that permit a machine without an IOMMU.
flags=() option=
NQN=nqn.2026-01.storage.basalt:vfio
serve=(basaltd serve --cores "0,1" --allow-any-host --no-pin --listen "$ADDRESS:$PORT" --nqn "$NQN")
start() {
    : >/run/basaltd.log
    "${serve[@]}" --device "nvme,pci=00:11.0$option" --device "nvme,serial=TWO,nsid=2$option" >>/run/basaltd.log 2>&1 &
    daemon=$!
    eventually 180 "basaltd is ready or has failed" grep -qE '^(ready|basaltd:)' /run/basaltd.log
    grep -qx ready /run/basaltd.log
}
# `pattern FLAG DISK...` writes and verifies blocks of many sizes, or only verifies them.
pattern() {
    fio --rw=randwrite --bsrange=4k-512k --offset=4m --size=8m --iodepth=16 --ioengine=libaio --direct=1 --verify=crc32c "$1" \
        --name=one --filename="$2" --name=two --filename="$3" >/run/fio.log || { cat /run/fio.log; fail fio; }
}

step "binding"
[ ! -e $MODULE ] || insmod $MODULE
modprobe -a vfio_iommu_type1 vfio-pci
namespace first TWO 1
namespace second TWO 2
if ! $IOMMU; then
    refused intel_iommu=on basaltd disk bind serial:TWO
    refused enable_unsafe_noiommu_mode basaltd disk bind serial:TWO --unsafe-no-iommu
    refused intel_iommu=on "${serve[@]}" --device nvme,serial=TWO
    has_namespace TWO 1
    # Debian's module cannot run without an IOMMU.
    [ -e $MODULE ] || exit 0
    echo 1 >/sys/module/vfio/parameters/enable_unsafe_noiommu_mode
    flags=(--unsafe-no-iommu) option=,unsafe-no-iommu
fi
refused "basaltd disk bind" "${serve[@]}" --device "nvme,serial=TWO$option"
basaltd disk bind serial:TWO "${flags[@]}"
basaltd disk list | grep 'pci:0000:00:11.0 *TWO *vfio-pci'
if $IOMMU; then
    refused IPC_LOCK prlimit --memlock=1048576 setpriv --bounding-set=-ipc_lock "${serve[@]}" --device nvme,serial=TWO
else
    refused intel_iommu=on "${serve[@]}" --device nvme,serial=TWO
    refused nr_hugepages "${serve[@]}" --device "nvme,serial=TWO$option"
    echo 128 >/proc/sys/vm/nr_hugepages
fi
refused "namespace" "${serve[@]}" --device "nvme,serial=TWO,nsid=3$option"

step "served, killed and served again"
start
connect --nr-io-queues=2
read -r served <"/sys/block/${disk##*/}/device/serial"
namespace first "$served" 1
namespace second "$served" 2
[ "$(blockdev --getss "$first") $(blockdev --getss "$second")" = "512 4096" ] || fail "block sizes"
pattern --do_verify=1 "$first" "$second"
kill -KILL $daemon
start
head -c 1M /dev/urandom >/run/data
head -c 1M /dev/zero >/run/zeroes
disk=$second
for mib in 0 1 2; do put /run/data $mib; done
blkdiscard --force --zeroout --offset 0 --length 1M "$disk"
blkdiscard --force --offset 2M --length 1M "$disk"
stop

step "the kernel reads the same"
basaltd disk release serial:TWO
namespace first TWO 1
namespace disk TWO 2
pattern --verify_only "$first" "$disk"
holds /run/zeroes 0
holds /run/data 1
