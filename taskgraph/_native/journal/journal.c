/* Record how to undo each change to a file, before the change is made. This is mechanism only: Python decides what is
 * undone (taskgraph/loop/steps/outputs/), and records.py there describes the lines of a log.
 *
 * Rule 1: no call of the program fails because of the journal, and errno stays.
 * Rule 2: a record is in the log before its change is in the file. All ranks append to one log, which orders them.
 * Rule 3: no descriptor stays open. The program may close any, and NFS sends a file to its server when it is closed.
 */
#include "journal.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

/* Wheels are built with headers that are older than these calls. */
#if !defined SYS_copy_file_range && defined __x86_64__
#define SYS_copy_file_range 326
#elif !defined SYS_copy_file_range && defined __aarch64__
#define SYS_copy_file_range 285
#endif
#if !defined SYS_memfd_create && defined __x86_64__
#define SYS_memfd_create 319
#elif !defined SYS_memfd_create && defined __aarch64__
#define SYS_memfd_create 279
#endif

enum { BLOCK = 4096, FILES = 1024, LARGE = 1 << 20, MOST_NOTES = 16 << 20, NFS = 0x6969 };
enum { OFF = 0, NOTES = 'n', START = 's', COMMIT = 'c', PAUSED = 'p' };

/* A rank writes this, and shares it with its children. `Settings` in recorder.py has the same fields. */
static struct {
    int64_t token, segment, budget, spent_ns, failures, has_maps, phase;
    char root[PATH_MAX], directory[PATH_MAX], scope[4 * PATH_MAX];
} *settings;

/* What this process has kept of a file in the current segment. To forget it only costs a second copy. */
typedef struct {
    dev_t device;
    ino_t inode;
    int64_t segment;
    off_t size;    /* bytes beyond it are new */
    uint8_t *kept; /* a bit for each block */
    bool is_new;
} File;

static File files[FILES];
static struct {
    enum { UNKNOWN, IGNORED, WRITTEN } state;
    dev_t device;
    ino_t inode;
    off_t rewritten; /* all bytes before it were written through this descriptor */
} descriptors[DESCRIPTORS];

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static __thread int thread_phase, is_inside, program_errno, cancel_state;
static int64_t process, spent, spent_in, copies;
static pid_t pid;
static bool is_child;

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static bool is_on(void) { return settings && settings->phase != OFF && !is_inside && thread_phase != PAUSED; }

/* Between enter and leave the functions of libc do what they always do. A child of vfork has our memory, and stays out.
 */
static bool enter(void) {
    if (!is_on() || getpid() != pid) return false;
    is_inside = true, program_errno = errno;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state); /* a cancelled thread would keep the lock */
    pthread_mutex_lock(&lock);
    return true;
}

static void leave(void) {
    pthread_mutex_unlock(&lock);
    pthread_setcancelstate(cancel_state, NULL);
    is_inside = false, errno = program_errno;
}

static bool keeps(void) { return settings->phase != NOTES && thread_phase != COMMIT; }

/* ---- which files are outputs ---- */

static const char *below(const char *path, const char *directory) {
    size_t length = strlen(directory);
    if (length == 1) return path + 1;
    if (strncmp(path, directory, length)) return NULL;
    return path[length] == '/' ? path + length + 1 : path[length] ? NULL : path + length;
}

static bool ends_with(const char *path, const char *end) {
    size_t length = strlen(path), tail = strlen(end);
    return length >= tail && !strcmp(path + length - tail, end);
}

/* The first rule that matches decides: '-' never, '+' in the rank itself, '!' also in its children. */
static bool is_output(const char *path) {
    if (strstr(path, "/__pycache__") || ends_with(path, "-shm") || ends_with(path, " (deleted)")) return false;
    for (const char *rule = settings->scope; *rule; rule += strlen(rule) + 1) {
        const char *rest = below(path, rule + 1);
        if (rest) return *rule == '!' || (*rule == '+' && !is_child && !strstr(rest - 1, "/.cache/"));
    }
    return false;
}

static bool path_of(int fd, char *path) {
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    path[length > 0 ? length : 0] = 0;
    return *path == '/';
}

static bool real_path(int directory, const char *name, char *path) {
    int fd = openat(directory, name, O_PATH | O_CLOEXEC); /* closing such a descriptor releases no lock */
    bool is_found = fd >= 0 && path_of(fd, path);
    if (fd >= 0) close(fd);
    return is_found;
}

/* Find the absolute path of a name that need not exist. Only its last part may be a symbolic link. */
static bool place_of(int directory, const char *name, char *path) {
    char parent[PATH_MAX];
    size_t length = name ? strlen(name) : 0;
    if (!length || length >= PATH_MAX) return false;
    memcpy(parent, name, length + 1);
    while (length > 1 && parent[length - 1] == '/') parent[--length] = 0;
    char *slash = strrchr(parent, '/'), *last = slash ? slash + 1 : parent;
    if (slash) *slash = 0;
    if (!real_path(directory, !slash ? "." : *parent ? parent : "/", path)) return false;
    length = path[1] ? strlen(path) : 0;
    return snprintf(path + length, PATH_MAX - length, "/%s", last) < (int)(PATH_MAX - length);
}

static bool is_ordinary(const struct stat *status) {
    struct stat standard;
    for (int fd = 1; fd <= 2 && !is_child; fd++)
        if (!fstat(fd, &standard) && standard.st_ino == status->st_ino && standard.st_dev == status->st_dev)
            return false;
    return S_ISREG(status->st_mode);
}

/* ---- the log ---- */

static char *in_journal(const char *name) {
    static char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/%s", settings->directory, name);
    return path;
}

static void make_journal(void) {
    char *path = in_journal("");
    for (char *slash = path; (slash = strchr(slash + 1, '/')); *slash = '/') {
        *slash = 0;
        mkdir(path, ends_with(settings->directory, path) ? 0700 : 0777);
    }
}

static int open_in_journal(const char *name, int flags) {
    flags |= O_WRONLY | O_CREAT | O_CLOEXEC | O_NOFOLLOW;
    int fd = open(in_journal(name), flags, 0600);
    if (fd >= 0 || errno != ENOENT) return fd;
    make_journal();
    return open(in_journal(name), flags, 0600);
}

static char *escape(char *to, const char *path) {
    const char *relative = *path == '/' ? below(path, settings->root) : NULL;
    for (const unsigned char *from = (const void *)(relative ? relative : path); *from; from++)
        if (*from <= ' ' || *from == '%' || *from == ';') to += sprintf(to, "%%%02X", *from);
        else *to++ = *from;
    *to++ = ' ';
    return to;
}

static uint32_t adler32(const char *from, const char *to) {
    uint32_t low = 1, high = 0;
    for (; from < to; from++) low = (low + (unsigned char)*from) % 65521, high = (high + low) % 65521;
    return high << 16 | low;
}

static void append(const char *line, ssize_t length) {
    char name[32];
    struct statfs system;
    snprintf(name, sizeof name, "%ld.log", (long)settings->segment);
    bool is_note = settings->phase == NOTES; /* then `directory` names a file in memory */
    int fd = is_note ? open(settings->directory, O_WRONLY | O_APPEND | O_CLOEXEC) : open_in_journal(name, O_APPEND);
    if (fd >= 0 && is_note && lseek(fd, 0, SEEK_END) > MOST_NOTES) settings->phase = OFF;
    if (fd >= 0 && !fstatfs(fd, &system) && system.f_type == NFS) /* there O_APPEND alone is not atomic */
        while (fcntl(fd, F_SETLKW, &(struct flock){.l_type = F_WRLCK}) && errno == EINTR) {
        }
    bool is_written = fd >= 0 && write(fd, line, length) == length;
    if ((fd >= 0 && close(fd)) || !is_written) {
        settings->failures++;
        if (!is_note && (fd = open_in_journal("incomplete", 0)) >= 0) close(fd);
    }
}

static void record(const char *kind, const char *path, const struct stat *status, const char *other, off_t offset,
                   off_t at) {
    static char line[6 * PATH_MAX + 256];
    long size = status ? status->st_size : 0;
    long time = status ? status->st_mtim.tv_sec * 1000000000L + status->st_mtim.tv_nsec : 0;
    int phase = thread_phase == COMMIT ? COMMIT : settings->phase == NOTES ? START : settings->phase;
    char *end = escape(escape(line + sprintf(line, "\n%s %c %lx ", kind, phase, (long)process), path), other);
    end += sprintf(end, "%ld %ld %ld %ld", size, time, (long)offset, (long)at);
    end += sprintf(end, " %08x;", adler32(line + 1, end));
    append(line, end - line);
}

static void announce(Change *change, const char *kind, const struct stat *status, const char *other) {
    record(kind, change->path, status, other, 0, 0);
    change->records++;
}

/* ---- keeping old content ---- */

/* What the code before the loop destroys is the work of the whole job, and is kept only until the loop resumes. */
static bool afford(off_t size) {
    if (spent_in != settings->segment) spent_in = settings->segment, spent = 0;
    if (settings->phase != START && spent + size > settings->budget) return false;
    spent += size;
    return true;
}

static bool copy(int from, off_t offset, int to, off_t at, off_t length) {
    static char buffer[1 << 18];
    int64_t began = now_ns();
    for (ssize_t done = 1; length > 0 && done > 0; length -= done > 0 ? done : 0) {
        if ((done = syscall(SYS_copy_file_range, from, &offset, to, &at, length, 0)) > 0) continue; /* may reflink */
        done = pread(from, buffer, length < (off_t)sizeof buffer ? length : (off_t)sizeof buffer, offset);
        if (done > 0 && (done = pwrite(to, buffer, done, at)) > 0) offset += done, at += done;
    }
    settings->spent_ns += now_ns() - began;
    return !length;
}

static size_t bitmap_size(const File *file) { return file->size / BLOCK / 8 + 1; }

static File *slot_of(dev_t device, ino_t inode) { return &files[(inode * 31 + device) % FILES]; }

static File *known(dev_t device, ino_t inode) {
    File *file = slot_of(device, inode);
    return file->inode == inode && file->device == device && file->segment == settings->segment ? file : NULL;
}

static File *remember(const struct stat *status, bool is_new) {
    File *file = slot_of(status->st_dev, status->st_ino);
    if (file->kept) munmap(file->kept, bitmap_size(file));
    *file = (File){status->st_dev, status->st_ino, keeps() ? settings->segment : -1, status->st_size, NULL, is_new};
    return file;
}

static File *file_of(const struct stat *status) {
    File *file = keeps() ? known(status->st_dev, status->st_ino) : NULL;
    return file ? file : remember(status, false);
}

static void keep_bytes(int fd, const char *path, off_t offset, off_t end) {
    char name[64];
    struct stat status;
    snprintf(name, sizeof name, "%ld.%lx", (long)settings->segment, (long)process);
    /* The program's own descriptor if possible: to close another one would release its locks, such as SQLite's. */
    bool is_readable = fd >= 0 && (fcntl(fd, F_GETFL) & (O_ACCMODE | O_DIRECT)) == O_RDWR;
    int from = is_readable ? fd : open(path, O_RDONLY | O_CLOEXEC), to = open_in_journal(name, 0);
    if (!fstat(from, &status) && status.st_size < end) end = status.st_size; /* whoever cut it has kept the rest */
    off_t at = lseek(to, 0, SEEK_END);
    bool is_kept = afford(end - offset) && copy(from, offset, to, at, end - offset);
    if (!is_kept && ftruncate(to, at)) {
    } /* give back the room that the program needs */
    is_kept &= !close(to);
    if (!is_readable) close(from);
    if (end > offset) record("bytes", path, &(struct stat){.st_size = end - offset}, is_kept ? name : "", offset, at);
}

/* Keep the blocks of a range that are still as they were at the boundary. Either `fd` or `path` may be missing. */
static void keep_range(File *file, int fd, const char *path, off_t offset, size_t length) {
    char found[PATH_MAX];
    if (!keeps() || offset >= file->size || !length) return;
    off_t end = length < (size_t)(file->size - offset) ? offset + (off_t)length : file->size;
    if (!file->kept)
        file->kept = mmap(NULL, bitmap_size(file), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (file->kept == MAP_FAILED) file->kept = NULL;
    for (off_t block = offset / BLOCK, first; block * BLOCK < end; block++) {
        for (first = block; block * BLOCK < end && !(file->kept && file->kept[block / 8] >> block % 8 & 1); block++)
            if (file->kept) file->kept[block / 8] |= 1 << block % 8;
        if (block == first) continue;
        if (!path && !(path_of(fd, found) && is_output(path = found))) return;
        keep_bytes(fd, path, first * BLOCK, block * BLOCK < file->size ? block * BLOCK : file->size);
    }
}

static void name_copy(char *name) {
    sprintf(name, "%ld.%lx.%ld", (long)settings->segment, (long)process, (long)++copies);
}

static bool link_in_journal(const char *path, const char *name) {
    if (!link(path, in_journal(name))) return true;
    return errno == ENOENT && (make_journal(), !link(path, in_journal(name)));
}

/* The file is about to lose its name. A hard link keeps it; on another file system it takes a copy. */
static void keep_file(Change *change, const struct stat *status) {
    char name[64];
    File *file = known(status->st_dev, status->st_ino);
    name_copy(name);
    bool is_needed = keeps() && !(file && file->is_new) && afford(status->st_size);
    bool is_kept = is_needed && link_in_journal(change->path, name);
    if (is_needed && !is_kept && S_ISREG(status->st_mode)) {
        int from = open(change->path, O_RDONLY | O_CLOEXEC), to = open_in_journal(name, O_EXCL);
        is_kept = copy(from, 0, to, 0, status->st_size) && !fchmod(to, status->st_mode & 0777);
        close(from);
        if (!(is_kept &= !close(to))) unlink(in_journal(name));
    }
    announce(change, "removed", status, is_kept ? name : "");
}

/* Put an empty twin in the place of a large file that is about to be emptied. That spares two copies of it. Only
 * before the loop, where no rank has it open yet. Of several ranks that try it, the link of one succeeds. */
static bool swap_for_empty(Change *change, const struct stat *status) {
    char name[64], twin[64];
    if (status->st_nlink > 1 || status->st_uid != geteuid()) return false;
    snprintf(name, sizeof name, "%ld.inode.%lu", (long)settings->segment, (unsigned long)status->st_ino);
    name_copy(twin);
    int fd = open_in_journal(twin, O_EXCL);
    bool is_ready = !fchown(fd, -1, status->st_gid) && !fchmod(fd, status->st_mode & 07777), is_swapped = false;
    close(fd);
    if (is_ready && link_in_journal(change->path, name)) {
        record("removed", change->path, status, name, 0, 0);
        record("made", change->path, NULL, "", 0, 0);
        is_swapped = !rename(in_journal(twin), change->path);
    }
    unlink(in_journal(twin));
    return is_swapped;
}

/* Wait while another rank swaps a file, so that both get the same one. */
static void await_swap(const char *path, struct stat *status) {
    char name[64];
    snprintf(name, sizeof name, "%ld.inode.%lu", (long)settings->segment, (unsigned long)status->st_ino);
    for (ino_t old = status->st_ino, naps = 0; naps < 2000 && !access(in_journal(name), F_OK); naps++)
        if (stat(path, status) || status->st_ino != old || usleep(1000)) return;
}

/* ---- names ---- */

static void opening(Change *change, int directory, const char *name, int flags, bool is_blind) {
    struct stat status;
    bool exists = real_path(directory, name, change->path);
    if (!(exists || place_of(directory, name, change->path)) || !is_output(change->path)) return;
    if (lstat(change->path, &status)) {
        if ((change->is_opened = change->is_new = flags & O_CREAT)) announce(change, "new", NULL, "");
        return;
    }
    if (!is_ordinary(&status) || (flags & O_CREAT && flags & O_EXCL) || !(flags & (O_ACCMODE | O_TRUNC))) return;
    if (access(change->path, W_OK)) return;
    if (flags & O_TRUNC && status.st_size >= LARGE && settings->phase == START) {
        if (swap_for_empty(change, &status)) stat(change->path, &status);
        else await_swap(change->path, &status);
    }
    change->is_opened = true;
    announce(change, flags & O_TRUNC ? "rewrite" : "open", &status, "");
    File *file = file_of(&status);
    if (flags & O_TRUNC || (is_blind && !(flags & O_APPEND))) keep_range(file, -1, change->path, 0, TO_THE_END);
}

void before_open(Change *change, int directory, const char *path, int flags, bool is_blind) {
    change->records = change->is_opened = change->is_new = 0;
    if (!(flags & (O_ACCMODE | O_CREAT | O_TRUNC)) || flags & (O_PATH | O_DIRECTORY) || !path || !enter()) return;
    opening(change, directory, path, flags, is_blind);
    leave();
}

static void begin_writing(int fd, const struct stat *status) {
    descriptors[fd].state = WRITTEN, descriptors[fd].rewritten = 0;
    descriptors[fd].device = status->st_dev, descriptors[fd].inode = status->st_ino;
}

void after_open(const Change *change, int fd) {
    struct stat status;
    if (fd < 0) after_change(change, fd);
    if (fd < 0 || fd >= DESCRIPTORS || !settings || is_inside) return;
    if (descriptors[fd].state && getpid() == pid) descriptors[fd].state = UNKNOWN;
    if (!change->is_opened || !enter()) return;
    if (!fstat(fd, &status)) {
        begin_writing(fd, &status);
        if (change->is_new) remember(&status, !status.st_size);
    }
    leave();
}

void before_make(Change *change, int directory, const char *path, bool is_directory) {
    struct stat status;
    change->records = 0;
    if (!enter()) return;
    if (place_of(directory, path, change->path) && is_output(change->path) && lstat(change->path, &status))
        announce(change, is_directory ? "mkdir" : "made", NULL, "");
    leave();
}

static void removing(Change *change) {
    struct stat status;
    if (lstat(change->path, &status)) return;
    if (S_ISDIR(status.st_mode)) record("rmdir", change->path, NULL, "", status.st_mode & 07777, 0), change->records++;
    else if (is_ordinary(&status) || S_ISLNK(status.st_mode)) keep_file(change, &status);
}

void before_remove(Change *change, int directory, const char *path) {
    change->records = 0;
    if (!enter()) return;
    if (place_of(directory, path, change->path) && is_output(change->path)) removing(change);
    leave();
}

void before_rename(Change *change, int from_directory, const char *from, int to_directory, const char *to) {
    char source[PATH_MAX];
    struct stat status, target;
    change->records = 0;
    if (!enter()) return;
    if (place_of(from_directory, from, source) && place_of(to_directory, to, change->path) && !lstat(source, &status) &&
        (lstat(change->path, &target) || target.st_ino != status.st_ino)) {
        bool was_output = is_output(source), becomes_output = is_output(change->path);
        if (becomes_output) removing(change);
        if (was_output && S_ISDIR(status.st_mode)) announce(change, "moved", &status, source);
        else if (was_output && becomes_output) announce(change, "renamed", &status, source);
        else if (was_output) strcpy(change->path, source), removing(change); /* what becomes of it there is not seen */
        else if (becomes_output && !S_ISDIR(status.st_mode)) announce(change, "made", NULL, "");
    }
    leave();
}

int after_change(const Change *change, int result) {
    if (result < 0 && change->records && enter()) {
        record("failed", change->path, NULL, "", change->records, 0);
        leave();
    }
    return result;
}

/* ---- descriptors ---- */

/* Return whether a descriptor writes an output. One that was not seen being opened is looked at once. */
static bool adopt(int fd, const char *kind) {
    char path[PATH_MAX];
    struct stat status;
    if (descriptors[fd].state == UNKNOWN) {
        descriptors[fd].state = IGNORED;
        if (fstat(fd, &status) || !S_ISREG(status.st_mode) || !(fcntl(fd, F_GETFL) & O_ACCMODE)) return false;
        if (!path_of(fd, path) || !is_output(path) || !is_ordinary(&status)) return false;
        begin_writing(fd, &status);
        record(kind, path, &status, "", 0, 0);
        file_of(&status);
    }
    return descriptors[fd].state == WRITTEN;
}

/* The first write of a segment notes the size. */
static File *written_file(int fd) {
    char path[PATH_MAX];
    struct stat status;
    if (!adopt(fd, "open")) return NULL;
    File *file = keeps() ? known(descriptors[fd].device, descriptors[fd].inode) : NULL;
    if (file || settings->phase == NOTES) return file;
    if (fstat(fd, &status) || !path_of(fd, path) || !is_output(path)) return NULL;
    record("size", path, &status, "", 0, 0);
    return remember(&status, false);
}

static bool may_be_output(int fd) { return fd >= 0 && fd < DESCRIPTORS && descriptors[fd].state != IGNORED; }

bool is_being_written(int fd) { return fd >= 0 && fd < DESCRIPTORS && descriptors[fd].state == WRITTEN; }

void after_temporary(int fd) {
    if (fd < 0 || fd >= DESCRIPTORS || !enter()) return;
    descriptors[fd].state = UNKNOWN;
    adopt(fd, "new");
    leave();
}

void before_write(int fd, off_t offset, size_t length) {
    if (!may_be_output(fd) || !enter()) return;
    File *file = written_file(fd);
    if (is_being_written(fd) && (!file || file->size) && !(fcntl(fd, F_GETFL) & O_APPEND)) {
        if (offset == AT_POSITION) offset = lseek(fd, 0, SEEK_CUR);
        if (offset == descriptors[fd].rewritten && length < TO_THE_END) descriptors[fd].rewritten += length;
        if (file && offset >= 0) keep_range(file, fd, NULL, offset, length);
    }
    leave();
}

/* Fortran and MPI-IO empty a file in this way, the former after it has written its first line. */
void before_truncate(int fd, off_t length) {
    char path[PATH_MAX];
    if (length < 0 || !may_be_output(fd) || !enter()) return;
    File *file = written_file(fd);
    if (is_being_written(fd) && length <= descriptors[fd].rewritten && path_of(fd, path))
        record("emptied", path, NULL, "", 0, 0);
    if (file) keep_range(file, fd, NULL, length, TO_THE_END);
    leave();
}

/* A mapping outlives its descriptor, so the file counts as open from now on. */
void before_map(int fd, off_t offset, size_t length) {
    char path[PATH_MAX];
    struct stat status;
    if (!may_be_output(fd) || !enter()) return;
    File *file = written_file(fd);
    if (is_being_written(fd) && path_of(fd, path) && !fstat(fd, &status)) {
        record("open", path, &status, "", 0, 0);
        settings->has_maps = true;
    }
    if (file) keep_range(file, fd, NULL, offset, length);
    leave();
}

void before_close(Change *change, int fd) {
    change->is_opened = false;
    if (fd < 0 || fd >= DESCRIPTORS || descriptors[fd].state == UNKNOWN || is_inside || getpid() != pid) return;
    int error = errno;
    change->is_opened = descriptors[fd].state == WRITTEN && path_of(fd, change->path);
    descriptors[fd].state = UNKNOWN, errno = error;
}

void after_close(const Change *change) {
    struct stat status;
    if (!change->is_opened || !enter()) return;
    if (!stat(change->path, &status)) record("left", change->path, &status, "", 0, 0);
    leave();
}

/* ---- for Python ---- */

static void begin_process(void) {
    pthread_mutex_init(&lock, NULL);
    memset(descriptors, 0, settings ? sizeof descriptors : 0);
    pid = getpid(), process = now_ns() ^ pid; /* unique, and it tells which of two began first */
}

static void begin_child(void) { is_child = true, begin_process(); }

/* Record by the settings in a file, if they begin with this token. */
int tg_journal_attach(const char *path, int64_t token) {
    int64_t found = 0;
    int fd = open(path, O_RDWR | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
    bool is_ours = pread(fd, &found, sizeof found, 0) == sizeof found && found == token;
    void *memory = is_ours ? mmap(NULL, sizeof *settings, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0) : MAP_FAILED;
    if (fd >= 0) close(fd);
    if (memory == MAP_FAILED) return false;
    begin_process();
    if (!settings) pthread_atfork(NULL, NULL, begin_child);
    settings = memory, is_child = false;
    return true;
}

/* `taskgraph check` preloads a second copy of this library, which records all that the first one and its job do. */
__attribute__((constructor)) static void attach_to_parent(void) {
    Dl_info own;
    int error = errno;
    bool is_outer = dladdr(files, &own) && ends_with(own.dli_fname, "/outer.so");
    char *path, *variable = getenv(is_outer ? "TG_OUTER_JOURNAL" : "TG_JOURNAL");
    int64_t token = variable ? strtoll(variable, &path, 10) : 0;
    if (token) is_child = tg_journal_attach(path, token);
    errno = error;
}

/* Python has memfd_create only if it was built for a recent glibc, as that of conda is not. 1 is MFD_CLOEXEC. */
int tg_journal_make_memory(void) { return syscall(SYS_memfd_create, "taskgraph-journal", 1); }

int tg_journal_set_thread_phase(int phase) {
    int old = thread_phase;
    thread_phase = phase;
    return old;
}

int tg_journal_is_output(const char *path) { return is_output(path); }

int64_t tg_journal_process(void) { return process; }

/* Note the size of a file that stays open across a boundary, and keep its bytes from `unseen` on: writes may cover them
 * without passing through this library. Without a descriptor the file is mapped. */
void tg_journal_hold(const char *path, int fd, int64_t unseen, int is_preloaded) {
    struct stat status;
    if (!enter()) return;
    if (is_preloaded && may_be_output(fd)) adopt(fd, "open");
    if (!stat(path, &status)) {
        record(fd < 0 ? "open" : "size", path, &status, "", 0, 0);
        keep_range(file_of(&status), fd, path, unseen, TO_THE_END);
    }
    leave();
}

/* Forget the descriptors and files: they were replaced, or other settings apply. */
void tg_journal_forget(void) {
    pthread_mutex_lock(&lock);
    for (int fd = 0; fd < DESCRIPTORS; fd++)
        if (descriptors[fd].state) descriptors[fd].state = UNKNOWN;
    for (int at = 0; at < FILES; at++) files[at].segment = -1;
    pthread_mutex_unlock(&lock);
}

/* Note how this process leaves the files that it still has open. */
__attribute__((destructor)) void tg_journal_settle(void) {
    Change change;
    bool is_flushed = false;
    for (int fd = 0; is_on() && fd < DESCRIPTORS; fd++)
        if (is_being_written(fd)) {
            if (!is_flushed) is_flushed = true, fflush(NULL);
            before_close(&change, fd), after_close(&change);
        }
}

/* Without preloading, Python's audit events stand for the calls. The first returns the path of an output, or NULL. */
const char *tg_journal_opening(const char *path, int flags) {
    static __thread Change change;
    before_open(&change, AT_FDCWD, path, flags, true);
    return change.is_opened ? change.path : NULL;
}

void tg_journal_closed(const char *path) {
    Change change = {.is_opened = true};
    snprintf(change.path, PATH_MAX, "%s", path);
    after_close(&change);
}

void tg_journal_making(int directory, const char *path, int is_directory) {
    before_make(&(Change){0}, directory, path, is_directory);
}

void tg_journal_removing(int directory, const char *path) { before_remove(&(Change){0}, directory, path); }

void tg_journal_renaming(int from_directory, const char *from, int to_directory, const char *to) {
    before_rename(&(Change){0}, from_directory, from, to_directory, to);
}
