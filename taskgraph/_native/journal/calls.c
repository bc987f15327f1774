/* The system calls that change files. Each tells journal.c, and then passes the call on. */
#include "journal.h"

#include <aio.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* For a function that an old libc lacks. A program that finds ours then takes another way. */
#define IF_THERE(name, ...) (NEXT(name) ? NEXT(name)(__VA_ARGS__) : (errno = ENOSYS, -1))

/* ---- opening and closing ---- */

#define OPENING(directory, flags, call)                  \
    Change change;                                       \
    before_open(&change, directory, path, flags, false); \
    int fd = call;                                       \
    after_open(&change, fd);                             \
    return fd;
#define MODE                            \
    va_list more;                       \
    va_start(more, flags);              \
    mode_t mode = va_arg(more, mode_t); \
    va_end(more);

#define OPEN(name)                                                                                              \
    int name(const char *path, int flags, ...) { MODE OPENING(AT_FDCWD, flags, NEXT(name)(path, flags, mode)) } \
    int __##name##_2(const char *path, int flags) { OPENING(AT_FDCWD, flags, NEXT(__##name##_2)(path, flags)) }
#define OPENAT(name)                                                                                                  \
    int name(int at, const char *path, int flags, ...) { MODE OPENING(at, flags, NEXT(name)(at, path, flags, mode)) } \
    int __##name##_2(int at, const char *path, int flags) { OPENING(at, flags, NEXT(__##name##_2)(at, path, flags)) }
#define CREAT(name) \
    int name(const char *path, mode_t mode) { OPENING(AT_FDCWD, O_WRONLY | O_CREAT | O_TRUNC, NEXT(name)(path, mode)) }
#define MKSTEMP(name)                   \
    int name(char *pattern) {           \
        int fd = NEXT(name)(pattern);   \
        return after_temporary(fd), fd; \
    }
BOTH(OPEN, open)
BOTH(OPENAT, openat)
BOTH(CREAT, creat)
BOTH(MKSTEMP, mkstemp)

#define CLOSING(fd, call)      \
    Change change;             \
    before_close(&change, fd); \
    int result = call;         \
    after_close(&change);      \
    return result;

int close(int fd) { CLOSING(fd, NEXT(close)(fd)) }
int dup2(int from, int to) { CLOSING(from == to ? -1 : to, NEXT(dup2)(from, to)) }
int dup3(int from, int to, int flags) { CLOSING(to, NEXT(dup3)(from, to, flags)) }

/* ---- writing in place ---- */

static size_t length_of(const struct iovec *parts, int count) {
    size_t length = 0;
    for (int at = 0; at < count; at++) length += parts[at].iov_len;
    return length;
}

ssize_t write(int fd, const void *data, size_t length) {
    return before_write(fd, AT_POSITION, length), NEXT(write)(fd, data, length);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return before_write(fd, AT_POSITION, length_of(parts, count)), NEXT(writev)(fd, parts, count);
}

#define PWRITE(name)                                                                   \
    ssize_t name(int fd, const void *data, size_t length, off_t offset) {              \
        return before_write(fd, offset, length), NEXT(name)(fd, data, length, offset); \
    }
#define PWRITEV(name)                                                                                   \
    ssize_t name(int fd, const struct iovec *parts, int count, off_t offset) {                          \
        return before_write(fd, offset, length_of(parts, count)), NEXT(name)(fd, parts, count, offset); \
    }
#define PWRITEV2(name)                                                                                             \
    ssize_t name(int fd, const struct iovec *parts, int count, off_t offset, int flags) {                          \
        return before_write(fd, offset, length_of(parts, count)), IF_THERE(name, fd, parts, count, offset, flags); \
    }
#define SENDFILE(name)                                                                      \
    ssize_t name(int fd, int from, off_t *offset, size_t length) {                          \
        return before_write(fd, AT_POSITION, length), NEXT(name)(fd, from, offset, length); \
    }
#define FTRUNCATE(name) \
    int name(int fd, off_t length) { return before_truncate(fd, length), NEXT(name)(fd, length); }
#define TRUNCATE(name)                                                         \
    int name(const char *path, off_t length) {                                 \
        int error = errno, fd = open(path, O_WRONLY | O_CLOEXEC | O_NONBLOCK); \
        before_truncate(fd, length), errno = error;                            \
        int result = NEXT(name)(path, length);                                 \
        error = errno, close(fd), errno = error;                               \
        return result;                                                         \
    }
/* An allocator may ask for memory while dlsym runs. */
#define MMAP(name)                                                                                                 \
    void *name(void *address, size_t length, int access, int flags, int fd, off_t offset) {                        \
        if (flags & MAP_ANONYMOUS && !is_loaded)                                                                   \
            return (void *)syscall(SYS_mmap, address, length, access, flags, fd, offset);                          \
        if (access & PROT_WRITE && flags & MAP_SHARED && !(flags & MAP_ANONYMOUS)) before_map(fd, offset, length); \
        return NEXT(name)(address, length, access, flags, fd, offset);                                             \
    }
#define AIO_WRITE(name, type)                                                                                    \
    int name(struct type *request) {                                                                             \
        return before_write(request->aio_fildes, request->aio_offset, request->aio_nbytes), NEXT(name)(request); \
    }

static bool is_loaded;
__attribute__((constructor)) static void note_loading(void) { is_loaded = true; }

BOTH(PWRITE, pwrite)
BOTH(PWRITEV, pwritev)
PWRITEV2(pwritev2)
PWRITEV2(pwritev64v2)
BOTH(SENDFILE, sendfile)
BOTH(FTRUNCATE, ftruncate)
BOTH(TRUNCATE, truncate)
BOTH(MMAP, mmap)
AIO_WRITE(aio_write, aiocb)
AIO_WRITE(aio_write64, aiocb64)

ssize_t copy_file_range(int from, off_t *offset, int fd, off_t *at, size_t length, unsigned flags) {
    before_write(fd, at ? *at : AT_POSITION, length);
    return IF_THERE(copy_file_range, from, offset, fd, at, length, flags);
}

/* ---- names ---- */

#define CHANGING(before, call, ...) \
    Change change;                  \
    before(&change, __VA_ARGS__);   \
    return after_change(&change, call);

int mkdir(const char *path, mode_t mode) { CHANGING(before_make, NEXT(mkdir)(path, mode), AT_FDCWD, path, true) }
int mkdirat(int at, const char *path, mode_t mode) {
    CHANGING(before_make, NEXT(mkdirat)(at, path, mode), at, path, true)
}
int link(const char *from, const char *to) { CHANGING(before_make, NEXT(link)(from, to), AT_FDCWD, to, false) }
int symlink(const char *from, const char *to) { CHANGING(before_make, NEXT(symlink)(from, to), AT_FDCWD, to, false) }
int unlink(const char *path) { CHANGING(before_remove, NEXT(unlink)(path), AT_FDCWD, path) }
int unlinkat(int at, const char *path, int flags) { CHANGING(before_remove, NEXT(unlinkat)(at, path, flags), at, path) }
int rmdir(const char *path) { CHANGING(before_remove, NEXT(rmdir)(path), AT_FDCWD, path) }
int remove(const char *path) { CHANGING(before_remove, NEXT(remove)(path), AT_FDCWD, path) }

int linkat(int from_at, const char *from, int at, const char *to, int flags) {
    CHANGING(before_make, NEXT(linkat)(from_at, from, at, to, flags), at, to, false)
}

int symlinkat(const char *from, int at, const char *to) {
    CHANGING(before_make, NEXT(symlinkat)(from, at, to), at, to, false)
}

int rename(const char *from, const char *to) {
    CHANGING(before_rename, NEXT(rename)(from, to), AT_FDCWD, from, AT_FDCWD, to)
}

int renameat(int from_at, const char *from, int at, const char *to) {
    CHANGING(before_rename, NEXT(renameat)(from_at, from, at, to), from_at, from, at, to)
}

int renameat2(int from_at, const char *from, int at, const char *to, unsigned flags) {
    CHANGING(before_rename, IF_THERE(renameat2, from_at, from, at, to, flags), from_at, from, at, to)
}
