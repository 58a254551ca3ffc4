# A volume under load while its pool's cache comes, changes and goes. Variables: ADDRESS, PORT, NQN.
# `host-call cache [MODE]` sets or removes the cache. `host-call hits` waits for further hits, and
# `host-call crash` kills the daemon while it has dirty data.

# `pass NUMBER [OPTION...]`: each pass has data of its own, so an old block cannot pass for a new one.
pass() {
    fio --name=load --filename="$disk" --size=8m --rw=randwrite --bs=16k --ioengine=libaio --direct=1 \
        --iodepth=8 --verify=pattern --verify_pattern="%o\"$1\"" --verify_fatal=1 "${@:2}" \
        >/run/fio.log 2>&1 || { cat /run/fio.log; fail "fio's pass $1"; }
}
passes() { wc -l </run/passes; }
has_gone_on() { exceeds passes "$1" || has_ended "$load"; }
# Waits for the end of the running pass, and for a whole one after it.
go_on() {
    eventually 120 "fio goes on" has_gone_on $(($(passes) + 1)) || fail "fio hangs"
    ! has_ended "$load" || fail "fio has ended"
}

modprobe nvme-tcp
connect --nr-io-queues=2
touch /run/passes
(
    until [ -e /run/stop ]; do
        pass "$(passes)" --rate_iops=,400
        # WriteAround has hits only for blocks that are read again.
        pass "$(passes)" --rw=randread --loops=2
        echo >>/run/passes
    done
) &
load=$!
go_on

for mode in WriteThrough WriteBack WriteAround PassThrough WriteBack; do
    step $mode
    host-call cache $mode
    go_on
    [ $mode = PassThrough ] || host-call hits
done

step "SIGKILL with dirty data"
host-call crash
go_on
host-call hits

step "detach"
host-call cache
touch /run/stop
wait $load || fail "fio"
pass $(($(passes) - 1)) --rw=read
! dmesg | grep "I/O error, dev ${disk##*/}," || fail "the kernel saw I/O errors"
! complaints || fail "the kernel complains"
