// A library that is preloaded into NFS-Ganesha, so that a change of a file's metadata is durable before it is
// answered.
//
// Clients never repeat an answered SETATTR (RFC 8881, 18.30), but Ganesha syncs only for WRITE and COMMIT
// (`vfs_setattr2` in FSAL_VFS/file.c). No mount option of ext4 syncs a chmod. Each function here calls the C
// library's, and then syncs the file. Changes of directories are covered by the mount option `dirsync`.

#define _GNU_SOURCE
// The fortified headers define some of these functions themselves.
#undef _FORTIFY_SOURCE

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

// Stands for the descriptor of a file that is known only by its name.
enum { NO_FILE = -1 };

// The exported folder, which SYNCED_EXPORT names. It is opened before Ganesha takes the ids of any client.
static int exported = NO_FILE;

__attribute__((constructor)) static void open_export(void) {
    const char *path = getenv("SYNCED_EXPORT");
    if (path != NULL) {
        exported = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    }
}

// Syncs a file, or the whole export if the file cannot be synced alone, as a symbolic link or a FIFO.
//
// A failure ends the server. It may have consumed the error of an unstable write, whose COMMIT would then
// succeed. The next server has another write verifier, so clients repeat their writes and this change.
static void make_durable(int file) {
    if (fsync(file) != 0 && !((errno == EBADF || errno == EINVAL) && syncfs(exported) == 0)) {
        perror("a change of metadata cannot be synced");
        _exit(EXIT_FAILURE);
    }
}

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

// Ganesha loads its backend with RTLD_DEEPBIND, by which that would call the C library directly. It does
// without the flag on other systems (`load_fsal` in FSAL/fsal_manager.c).
void *dlopen(const char *path, int flags) {
    return NEXT(dlopen)(path, flags & ~RTLD_DEEPBIND);
}

// Defines a function that syncs `file` if it has succeeded.
#define SYNCED(name, file, parameters, ...)         \
    int name parameters {                           \
        const int result = NEXT(name)(__VA_ARGS__); \
        if (result == 0) {                          \
            make_durable(file);                     \
        }                                           \
        return result;                              \
    }

SYNCED(fchmod, fd, (int fd, mode_t mode), fd, mode)
SYNCED(fchmodat, NO_FILE, (int at, const char *name, mode_t mode, int flags), at, name, mode, flags)
SYNCED(fchown, fd, (int fd, uid_t user, gid_t group), fd, user, group)
SYNCED(fchownat, NO_FILE, (int at, const char *name, uid_t user, gid_t group, int flags), at, name, user,
       group, flags)
SYNCED(futimens, fd, (int fd, const struct timespec times[2]), fd, times)
SYNCED(utimensat, NO_FILE, (int at, const char *name, const struct timespec times[2], int flags), at, name,
       times, flags)
SYNCED(ftruncate64, fd, (int fd, off64_t length), fd, length)
SYNCED(fallocate64, fd, (int fd, int mode, off64_t offset, off64_t length), fd, mode, offset, length)
SYNCED(fsetxattr, fd, (int fd, const char *name, const void *value, size_t size, int flags), fd, name, value,
       size, flags)
SYNCED(fremovexattr, fd, (int fd, const char *name), fd, name)

// An OPEN truncates by O_TRUNC.
static int opened(int file, int flags) {
    if (file >= 0 && (flags & O_TRUNC)) {
        make_durable(file);
    }
    return file;
}

int open_by_handle_at(int mount, struct file_handle *handle, int flags) {
    return opened(NEXT(open_by_handle_at)(mount, handle, flags), flags);
}

int openat64(int at, const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    const mode_t mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return opened(NEXT(openat64)(at, name, flags, mode), flags);
}

// Fortified code calls this for an `openat` without a mode.
int __openat64_2(int at, const char *name, int flags) {
    return openat64(at, name, flags, 0);
}
