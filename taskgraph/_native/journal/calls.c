/* Wrappers for the functions of libc that change files. Each one reports the call to journal.c, and then calls the real
 * function. The macros define families of similar wrappers; BOTH defines a function and its 64-bit variant. */
#include "journal.h"

#include <aio.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/syscall.h>
#include <sys/uio.h>

/* Call a function that an old libc may lack. The program finds our wrapper even then, so fail with ENOSYS, which makes
 * the program use its fallback. */
#define IF_THERE(name, ...) (NEXT(name) ? NEXT(name)(__VA_ARGS__) : (errno = ENOSYS, -1))

/* Retry a call that fails on a full disk, for as long as the journal can free space by deleting its copies. */
#define WITH_ROOM(call)                                          \
    ({                                                           \
        __typeof__(call) outcome = call;                         \
        while (freed_space_for_retry(outcome < 0 ? -1 : 0)) outcome = call; \
        outcome;                                                 \
    })

/* ---- opening and closing ---- */

#define OPENING(directory, flags, call)                                                  \
    Change change;                                                                       \
    int fd = before_open(&change, directory, path, flags, false) ? WITH_ROOM(call) : -1; \
    after_open(&change, fd);                                                             \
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
#define TEMPORARY(call) \
    int fd = call;      \
    return after_temporary(fd), fd;
#define MKSTEMP(name) \
    int name(char *pattern) { TEMPORARY(NEXT(name)(pattern)) }
#define MKSTEMP_WITH(name) \
    int name(char *pattern, int more) { TEMPORARY(NEXT(name)(pattern, more)) }
#define MKOSTEMPS(name) \
    int name(char *pattern, int suffix, int flags) { TEMPORARY(NEXT(name)(pattern, suffix, flags)) }
BOTH(OPEN, open)
BOTH(OPENAT, openat)
BOTH(CREAT, creat)
BOTH(MKSTEMP, mkstemp)
BOTH(MKSTEMP_WITH, mkostemp)
BOTH(MKSTEMP_WITH, mkstemps)
BOTH(MKOSTEMPS, mkostemps)

char *mkdtemp(char *pattern) {
    char *path = NEXT(mkdtemp)(pattern);
    return after_temporary_directory(path), path;
}

#define CLOSING(fd, call)      \
    Change change;             \
    before_close(&change, fd); \
    int result = call;         \
    after_close(&change);      \
    return result;

int close(int fd) { CLOSING(fd, NEXT(close)(fd)) }
static int redirected(int fd) { return after_redirect(fd), fd; }
static int replace(int from, int to) { CLOSING(from == to ? -1 : to, NEXT(dup2)(from, to)) }
static int replace_with(int from, int to, int flags) { CLOSING(to, NEXT(dup3)(from, to, flags)) }
int dup2(int from, int to) { return redirected(replace(from, to)); }
int dup3(int from, int to, int flags) { return redirected(replace_with(from, to, flags)); }

/* ---- writing in place ---- */

static size_t length_of(const struct iovec *parts, int count) {
    size_t length = 0;
    for (int at = 0; at < count; at++) length += parts[at].iov_len;
    return length;
}

#define WRITING(offset, length, call)                               \
    Write announced;                                                \
    bool goes_ahead = before_write(&announced, fd, offset, length); \
    return after_write(&announced, goes_ahead ? WITH_ROOM(call) : -1);

ssize_t write(int fd, const void *data, size_t length){WRITING(AT_POSITION, length, NEXT(write)(fd, data, length))}

ssize_t writev(int fd, const struct iovec *parts,
               int count){WRITING(AT_POSITION, length_of(parts, count), NEXT(writev)(fd, parts, count))}
#define PWRITE(name)                                                      \
    ssize_t name(int fd, const void *data, size_t length, off_t offset) { \
        WRITING(offset, length, NEXT(name)(fd, data, length, offset))     \
    }
#define PWRITEV(name)                                                                  \
    ssize_t name(int fd, const struct iovec *parts, int count, off_t offset) {         \
        WRITING(offset, length_of(parts, count), NEXT(name)(fd, parts, count, offset)) \
    }
#define PWRITEV2(name)                                                                            \
    ssize_t name(int fd, const struct iovec *parts, int count, off_t offset, int flags) {         \
        WRITING(offset, length_of(parts, count), IF_THERE(name, fd, parts, count, offset, flags)) \
    }
#define SENDFILE(name)                                                     \
    ssize_t name(int fd, int from, off_t *offset, size_t length) {         \
        WRITING(AT_POSITION, length, NEXT(name)(fd, from, offset, length)) \
    }
#define FTRUNCATE(name)                                                                                        \
    int name(int fd, off_t length) {                                                                           \
        Write announced;                                                                                       \
        return after_write(&announced, before_truncate(&announced, fd, length) ? NEXT(name)(fd, length) : -1); \
    }
#define TRUNCATE(name)                                                                                                 \
    int name(const char *path, off_t length) {                                                                         \
        Write announced;                                                                                               \
        int fd = open_to_cut(path);                                                                                    \
        int result = after_write(&announced, before_truncate(&announced, fd, length) ? NEXT(name)(path, length) : -1); \
        return close_after_cut(fd), result;                                                                            \
    }
#define FALLOCATE(name)                                                                  \
    int name(int fd, int mode, off_t offset, off_t length) {                             \
        Write announced;                                                                 \
        before_allocate(&announced, fd, offset + length);                                \
        return after_write(&announced, WITH_ROOM(NEXT(name)(fd, mode, offset, length))); \
    }
#define POSIX_FALLOCATE(name) /* it returns its error */  \
    int name(int fd, off_t offset, off_t length) {        \
        Write announced;                                  \
        before_allocate(&announced, fd, offset + length); \
        int error = NEXT(name)(fd, offset, length);       \
        return after_write(&announced, 0), error;         \
    }
/* dlsym may allocate memory, and a custom allocator may then call mmap, which would call dlsym again. So until our
 * constructor has run, anonymous mappings go directly to the kernel. */
#define MMAP(name)                                                                                \
    void *name(void *address, size_t length, int access, int flags, int fd, off_t offset) {       \
        if (flags & MAP_ANONYMOUS && !is_loaded)                                                  \
            return (void *)syscall(SYS_mmap, address, length, access, flags, fd, offset);         \
        bool writes_file = access & PROT_WRITE && flags & MAP_SHARED && !(flags & MAP_ANONYMOUS); \
        if (writes_file && !before_map(fd, offset, length)) return MAP_FAILED;                    \
        void *mapped = NEXT(name)(address, length, access, flags, fd, offset);                    \
        return writes_file ? after_map(mapped, fd, length) : mapped;                              \
    }
#define BEFORE_AIO(request) before_blind_write((request)->aio_fildes, (request)->aio_offset, (request)->aio_nbytes)
#define AIO_WRITE(name, type) \
    int name(struct type *request) { return BEFORE_AIO(request) ? NEXT(name)(request) : -1; }
#define LIO_LISTIO(name, type)                                                                                     \
    int name(int mode, struct type *const requests[], int count, struct sigevent *event) {                         \
        for (int at = 0; at < count; at++)                                                                         \
            if (requests[at] && requests[at]->aio_lio_opcode == LIO_WRITE && !BEFORE_AIO(requests[at])) return -1; \
        return NEXT(name)(mode, requests, count, event);                                                           \
    }

/* truncate() takes a path, but the journal tracks writes by descriptor. So open one for the duration of the call. */
static int open_to_cut(const char *path) {
    int error = errno, fd = is_on() ? open(path, O_WRONLY | O_CLOEXEC | O_NONBLOCK) : -1;
    return errno = error, fd;
}

static void close_after_cut(int fd) {
    Change change;
    before_close(&change, fd);
    if (fd >= 0) close_unless_locked(fd);
    after_close(&change);
}

static bool is_loaded;
static __typeof__(munmap) *next_munmap;
__attribute__((constructor)) static void note_loading(void) {
    /* Look up munmap in advance: an allocator may also call it from within dlsym. */
    next_munmap = NEXT(munmap);
    is_loaded = true;
}

BOTH(PWRITE, pwrite)
BOTH(PWRITEV, pwritev)
PWRITEV2(pwritev2)
PWRITEV2(pwritev64v2)
BOTH(SENDFILE, sendfile)
BOTH(FTRUNCATE, ftruncate)
BOTH(TRUNCATE, truncate)
BOTH(FALLOCATE, fallocate)
BOTH(POSIX_FALLOCATE, posix_fallocate)
BOTH(MMAP, mmap)
AIO_WRITE(aio_write, aiocb)
AIO_WRITE(aio_write64, aiocb64)
LIO_LISTIO(lio_listio, aiocb)
LIO_LISTIO(lio_listio64, aiocb64)

int munmap(void *address, size_t length) {
    int result = is_loaded ? next_munmap(address, length) : syscall(SYS_munmap, address, length);
    if (!result) after_unmap(address, length);
    return result;
}

ssize_t copy_file_range(int from, off_t *offset, int fd, off_t *at, size_t length, unsigned flags){
    WRITING(at ? *at : AT_POSITION, length, IF_THERE(copy_file_range, from, offset, fd, at, length, flags))}

ssize_t splice(int from, off_t *offset, int fd, off_t *at, size_t length, unsigned flags) {
    WRITING(at ? *at : AT_POSITION, length, NEXT(splice)(from, offset, fd, at, length, flags))
}

/* ---- creating, removing and renaming ---- */

enum { EXCHANGE = 2 }; /* RENAME_EXCHANGE, which old headers lack */

#define CHANGING(before, call, ...) \
    Change change;                  \
    return after_change(&change, before(&change, __VA_ARGS__) ? WITH_ROOM(call) : -1);

int mkdir(const char *path, mode_t mode) { CHANGING(before_make, NEXT(mkdir)(path, mode), AT_FDCWD, path, true) }
int mkdirat(int at, const char *path, mode_t mode) {
    CHANGING(before_make, NEXT(mkdirat)(at, path, mode), at, path, true)
}
int link(const char *from, const char *to) { CHANGING(before_make, NEXT(link)(from, to), AT_FDCWD, to, false) }
int symlink(const char *from, const char *to) { CHANGING(before_make, NEXT(symlink)(from, to), AT_FDCWD, to, false) }
int unlink(const char *path) { CHANGING(before_remove, NEXT(unlink)(path), AT_FDCWD, path, true) }
int unlinkat(int at, const char *path, int flags) {
    CHANGING(before_remove, NEXT(unlinkat)(at, path, flags), at, path, !flags)
}
int rmdir(const char *path) { CHANGING(before_remove, NEXT(rmdir)(path), AT_FDCWD, path, false) }
int remove(const char *path) { CHANGING(before_remove, NEXT(remove)(path), AT_FDCWD, path, true) }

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
    __typeof__(before_rename) *before = flags & EXCHANGE ? before_exchange : before_rename;
    CHANGING(before, IF_THERE(renameat2, from_at, from, at, to, flags), from_at, from, at, to)
}
