// A library that is preloaded into NFS-Ganesha, so that a grace period ends once all clients have reclaimed.
//
// Only Ganesha's reaper thread ends a grace period, and it sleeps for ten seconds at a time unless the lease
// is shortened (`reaper_init` in nfs_reaper_thread.c). This wakes it more often. The decision stays with
// Ganesha (`nfs_try_lift_grace` in nfs4_recovery.c).

#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/inotify.h>
#include <time.h>
#include <unistd.h>

// The calls end after 25 seconds, so they never hasten the end of a lease or of a full grace period.
enum { CALLS = 50, INTERVAL_NANOSECONDS = 500 * 1000 * 1000 };

// Ganesha exports this function (libganesha_nfsd.ver). Any thread may call it, even before the reaper exists.
extern void reaper_wake(void) __attribute__((weak));

// An inotify instance on the folder of the present clients' records, which GRACE_RECORDS names.
static int changes;

// Ganesha counts a client twice if it unmounts and mounts again (`nfs4_op_destroy_clientid`), and might not
// wait for another one. So the calls end when a record goes. Removals before the first new record are those
// of Ganesha's own start.
static bool has_client_left(void) {
    static bool has_client_come;
    _Alignas(struct inotify_event) char buffer[4096];
    ssize_t length;
    while ((length = read(changes, buffer, sizeof buffer)) > 0) {
        for (size_t offset = 0; offset < (size_t)length;) {
            const struct inotify_event *event = (const void *)(buffer + offset);
            if (event->mask & IN_CREATE) {
                has_client_come = true;
            } else if (has_client_come || !(event->mask & IN_DELETE)) {
                return true;
            }
            offset += sizeof *event + event->len;
        }
    }
    return false;
}

static void *wake_often(void *unused) {
    const struct timespec interval = {.tv_nsec = INTERVAL_NANOSECONDS};
    for (int call = 0; call < CALLS; call++) {
        nanosleep(&interval, NULL);
        if (has_client_left()) {
            break;
        }
        reaper_wake();
    }
    close(changes);
    return unused;
}

// The new thread blocks all signals, because Ganesha takes them on a thread of its own (`sigmgr_thread`).
__attribute__((constructor)) static void start(void) {
    const char *records = getenv("GRACE_RECORDS");
    if (reaper_wake == NULL || records == NULL) {
        return;
    }
    changes = inotify_init1(IN_NONBLOCK | IN_CLOEXEC);
    if (inotify_add_watch(changes, records, IN_CREATE | IN_DELETE) < 0) {
        perror("grace periods may last 10 s longer, because inotify fails");
        return;
    }
    sigset_t all, before;
    pthread_t thread;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (pthread_create(&thread, NULL, wake_often, NULL) == 0) {
        pthread_detach(thread);
    }
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}
