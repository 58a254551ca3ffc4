#!/bin/sh
# PostgreSQL in a pod. `load` runs it under pgbench. `check COUNT` recovers it, and verifies it against the
# first COUNT lines of the ledger.
set -eu
export PGDATA=/data/postgres PGHOST=/tmp PGDATABASE=postgres TZ=UTC
ledger=/ledgers/soak/ledger
scale=2

start() {
    # kubelet opens the folder to the pod's group, which PostgreSQL refuses.
    chmod 700 $PGDATA
    rm -f $PGDATA/postmaster.pid
    pg_ctl start --silent --timeout=600
}

sql() { psql --quiet --no-psqlrc --set=ON_ERROR_STOP=1 "$@"; }

create() {
    rm -rf $PGDATA
    initdb --data-checksums --no-locale --auth=trust --wal-segsize=4 --no-sync
    cat >>$PGDATA/postgresql.conf <<END
listen_addresses = ''
unix_socket_directories = '/tmp'
jit = off
shared_buffers = 16MB
min_wal_size = 16MB
max_wal_size = 48MB
recovery_init_sync_method = syncfs
END
    sync -f $PGDATA
    start
    pgbench --initialize --quiet --scale=$scale
    sql --command='CREATE EXTENSION amcheck' \
        --command='ALTER TABLE pgbench_history ADD id uuid PRIMARY KEY DEFAULT gen_random_uuid()'
}

load() {
    if [ -s $ledger ]; then start; else create; fi
    # The built-in transaction, whose id and time go to the ledger once it is committed.
    pgbench --show-script=tpcb-like 2>&1 | sed '/^INSERT/s/;$/ RETURNING id \\gset/' >/tmp/script
    printf '%s\n' "\\shell read now idle </proc/uptime && echo :id \$now >>$ledger" >>/tmp/script
    pgbench --no-vacuum --file=/tmp/script --scale=$scale --client=4 --rate=50 --latency-limit=1000 \
        --time=1000000
}

check() {
    head -n "$1" $ledger >/tmp/ledger
    start
    status=0
    sql <<SQL || status=1
CREATE TEMP TABLE ledger (id uuid, uptime numeric);
COPY ledger FROM '/tmp/ledger' (DELIMITER ' ');
CREATE TEMP TABLE lost AS
    SELECT * FROM ledger l WHERE NOT EXISTS (SELECT FROM pgbench_history WHERE id = l.id);
DO \$\$ DECLARE total bigint := (SELECT sum(delta) FROM pgbench_history); BEGIN
    ASSERT (SELECT count(*) FROM ledger) = $1, 'the ledger is too short';
    ASSERT NOT EXISTS (SELECT FROM lost),
        (SELECT format('%s transactions are lost, from %s s to %s s', count(*), min(uptime), max(uptime))
         FROM lost);
    ASSERT total = (SELECT sum(abalance) FROM pgbench_accounts), 'the accounts differ from the history';
    ASSERT total = (SELECT sum(tbalance) FROM pgbench_tellers), 'the tellers differ from the history';
    ASSERT total = (SELECT sum(bbalance) FROM pgbench_branches), 'the branches differ from the history';
END \$\$;
SQL
    pg_amcheck --heapallindexed --parent-check || status=1
    pg_ctl stop --silent --timeout=600
    pg_checksums --check
    return $status
}

# The log is outside the volume and outlives the pod.
exec >>"/ledgers/soak/$LOG.log" 2>&1
case $1 in
load) load ;;
check) check "$2" ;;
esac
