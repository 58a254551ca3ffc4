# A replicated volume whose disks rot. Variables: ADDRESS and PORT of the target, NQN, and the tags OLD and NEW.
# `host-call rot damage` damages blocks of the first MiB, and `host-call rot scrub` has them repaired.

# `pass LOG TAG [OPTION...]`: each block repeats its offset and the tag, by which the host finds it on a disk.
pass() {
    fio --name=load --filename="$disk" --size=1m --rw=randwrite --bs=4k --ioengine=libaio --direct=1 \
        --iodepth=8 --verify=pattern --verify_pattern="%o\"$2\"" --verify_fatal=1 "${@:3}" \
        >"/run/$1.log" 2>&1 || { cat "/run/$1.log"; fail "fio's pass $2"; }
}

modprobe nvme-tcp
connect --nr-io-queues=2
# Random first writes would scatter the chunks, and compaction would move them after the host has found them.
dd if=/dev/urandom of="$disk" bs=64k count=16 iflag=fullblock oflag=direct status=none || fail "dd"
pass data "$OLD"
pass data "$NEW"

step "damage beside writes"
before=$(writes)
(
    number=0
    until [ -e /run/stop ]; do
        number=$((number + 1))
        pass load $number --offset=1m --rate_iops=,100
    done
) &
load=$!
eventually 120 "fio writes" exceeds writes "$before" || fail "fio does not write"
host-call rot damage || fail "damage"
pass data "$NEW" --rw=randread

step "scrub beside writes"
host-call rot scrub || fail "scrub"
touch /run/stop
wait $load || fail "fio"
pass data "$NEW" --rw=read
! dmesg | grep -E "(I/O|medium) error, dev nvme" || fail "the kernel saw errors"
! complaints || fail "the kernel complains"
