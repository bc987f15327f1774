/* Copy the old content of files into the journal before the program overwrites or removes it.
 *
 * Copies are made only while there is enough free space, and are deleted again if the program runs out of space. The
 * exception is the setup code of a relaunch: what it destroys may be the job's results, so these copies are mandatory
 * (rule 2). journal.h has the rules and the terms. */
#include "journal.h"

#include <ctype.h>
#include <dirent.h>
#include <ftw.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>

/* Wheels are built against headers that predate these definitions. */
#if !defined SYS_copy_file_range && defined __x86_64__
#define SYS_copy_file_range 326
#elif !defined SYS_copy_file_range && defined __aarch64__
#define SYS_copy_file_range 285
#endif
#ifndef F_OFD_GETLK
#define F_OFD_GETLK 36
#endif

enum { BLOCK = 4096, FILES = 1024, READERS = 256, FINGERPRINT = 256, MOST_RESERVE = 1 << 30 };
/* The largest range of a file from before the job that the setup code of a relaunch copies. */
enum { MAX_FOREIGN_RANGE = 64 << 20, MAX_POSSIBLE_RANGE = 16 << 20 };
#define TICK_NS 20000000 /* file times come from the kernel's last timer tick, so they may be this early */

static File files[FILES];
static int readers[READERS], reader_count;
static int64_t spent, spent_in, copies;

/* Return whether the current phase makes copies. A first launch's setup code and tg.on_commit are never undone. */
static bool makes_copies(void) { return settings->phase != NOTES && thread_phase != COMMIT; }

/* ---- reading a file of the program ----
 *
 * Closing any descriptor of a file releases all lockf and fcntl locks that the process holds on that file:
 * https://man7.org/linux/man-pages/man2/fcntl_locking.2.html. So if we open a file to read it, and the file is locked,
 * our descriptor stays open in `readers` until the lock is gone. */

static bool is_locked(int fd) {
    struct flock lock = {.l_type = F_WRLCK};
    return !fcntl(fd, F_OFD_GETLK, &lock) && lock.l_type != F_UNLCK; /* F_OFD_GETLK also reports our own locks */
}

static bool is_readable(int fd) { return fd >= 0 && (fcntl(fd, F_GETFL) & (O_ACCMODE | O_DIRECT)) == O_RDWR; }

/* Return a descriptor that reads the file: the program's own `fd` if possible, or one from `readers`, or a new one. */
static int open_reader(int fd, const char *path) {
    struct stat wanted, found;
    if (is_readable(fd)) return fd;
    for (int at = reader_count && !stat(path, &wanted) ? reader_count : 0; at--;)
        if (is_set_aside(readers[at]) && !(fcntl(readers[at], F_GETFL) & O_ACCMODE) && !fstat(readers[at], &found) &&
            found.st_ino == wanted.st_ino && found.st_dev == wanted.st_dev) {
            int reader = readers[at];
            readers[at] = readers[--reader_count];
            return reader;
        }
    return reader_count < READERS ? open(path, O_RDONLY | O_CLOEXEC) : -1;
}

static void close_reader(int reader, int fd) {
    if (reader == fd || reader < 0) return;
    if (is_locked(reader)) readers[reader_count++] = set_aside(reader);
    else close(reader);
}

/* Like close_reader, but for callers that do not hold the journal's lock. */
void close_unless_locked(int fd) {
    int error = errno;
    if (enter()) {
        if (reader_count < READERS) close_reader(fd, -1);
        leave();
    } else close(fd);
    errno = error;
}

void close_readers(void) {
    for (int at = reader_count; at--;) {
        bool is_ours = is_set_aside(readers[at]);
        if (is_ours && is_locked(readers[at])) continue;
        if (is_ours) close(readers[at]);
        readers[at] = readers[--reader_count];
    }
}

/* Return a checksum of the last FINGERPRINT bytes before the offset `size`, or 0 if they cannot be read. It must match
 * `fingerprint` in undo.py, which uses it to verify a file before truncating it. */
int64_t fingerprint(int fd, const char *path, off_t size) {
    char tail[FINGERPRINT];
    ssize_t length = size < FINGERPRINT ? size : FINGERPRINT;
    int reader = length ? open_reader(fd, path) : -1;
    bool is_read = reader >= 0 && pread(reader, tail, length, size - length) == length;
    close_reader(reader, fd);
    return is_read ? adler32(1, tail, tail + length) + 1LL : 0;
}

/* ---- free space ---- */

/* Return whether the disk has space for a copy of `size` bytes. After the copy, twice that size must remain, so that
 * the program can write its next such file, plus a reserve: a tenth of the disk, but at most MOST_RESERVE. */
static bool has_room(off_t size) {
    struct statvfs disk;
    if (statvfs(settings->root, &disk) || !disk.f_blocks) return true;
    int64_t reserve = disk.f_blocks / 10 * disk.f_frsize;
    return (int64_t)(disk.f_bavail * disk.f_frsize) > 3 * size + (reserve < MOST_RESERVE ? reserve : MOST_RESERVE);
}

/* Return true in the setup code of a relaunch. What that code destroys would survive only in our copy. */
static bool must_copy(void) { return settings->phase == START && settings->is_relaunch; }

/* Return whether a copy of `size` bytes may be made, and if so, charge it to the segment's budget. The budget does not
 * limit the setup code: it may destroy the results of a whole job, and its copies are needed only until the resume. */
static bool afford(off_t size) {
    if (spent_in != settings->segment) spent_in = settings->segment, spent = 0;
    if (must_copy()) return true;
    if ((settings->phase != START && spent + size > settings->budget) || !has_room(size)) return false;
    spent += size;
    return true;
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *walk) {
    return remove(path), 0;
}

/* Free space by deleting the files saved from the previous, finished run of the job, or else the journal's copies.
 * Return whether anything was deleted. */
static bool remove_copies(void) {
    bool has_removed = *settings->previous && !nftw(settings->previous, remove_entry, 16, FTW_DEPTH | FTW_PHYS);
    DIR *journal = has_removed ? NULL : opendir(settings->directory);
    for (struct dirent *entry; journal && (entry = readdir(journal));) {
        const char *name = entry->d_name;
        if (!isdigit(*name) || ends_with(name, ".log") || ends_with(name, ".unrecorded")) continue;
        has_removed |= !unlinkat(dirfd(journal), name, 0);
    }
    if (journal) closedir(journal);
    return has_removed;
}

/* If `result` and errno show a full disk or quota, delete copies, and return whether the call should be retried.
 * has_room cannot prevent this case, because statvfs does not report a quota that is nearly used up. The logs are not
 * deleted: if the retry fails too, the job fails, and needs the logs to resume. */
bool freed_space_for_retry(int result) {
    if (result >= 0 || (errno != ENOSPC && errno != EDQUOT) || !enter()) return false;
    bool has_removed = !must_copy() && remove_copies();
    if (has_removed) spent = settings->budget, spent_in = settings->segment;
    leave();
    return has_removed;
}

/* ---- what this process knows of files ---- */

static size_t bitmap_size(const File *file) { return file->size / BLOCK / 8 + 1; }

static File *slot_of(dev_t device, ino_t inode) { return &files[(inode * 31 + device) % FILES]; }

File *known(dev_t device, ino_t inode) {
    File *file = slot_of(device, inode);
    bool is_known = file->inode == inode && file->device == device && file->segment == settings->segment;
    return is_known && makes_copies() ? file : NULL;
}

/* Return the size of a file that existed before the job, or 0 if the file may be the job's own. A file predates the job
 * if its ctime is older than the job's start. Our own writes update the ctime, so `earlier`, the previous cache entry,
 * carries the answer forward until the file is emptied. */
static off_t older_size(const File *earlier, const char *path, const struct stat *status) {
    bool is_same = earlier->inode == status->st_ino && earlier->device == status->st_dev;
    if (is_same && earlier->older_size && status->st_size >= earlier->older_size) return earlier->older_size;
    int64_t changed = status->st_ctim.tv_sec * 1000000000LL + status->st_ctim.tv_nsec;
    if (!status->st_ctim.tv_nsec) changed += 1000000000LL; /* the file system may round down to whole seconds */
    return changed + TICK_NS + lag_ns(path, status->st_dev) < settings->born_ns ? status->st_size : 0;
}

File *remember(const char *path, const struct stat *status, bool is_new) {
    File *file = slot_of(status->st_dev, status->st_ino);
    if (file->kept) munmap(file->kept, bitmap_size(file));
    *file = (File){
        .device = status->st_dev,
        .inode = status->st_ino,
        .segment = makes_copies() ? settings->segment : -1,
        .size = status->st_size,
        .older_size = is_new ? 0 : older_size(file, path, status),
        .is_new = is_new,
    };
    return file;
}

File *file_of(const char *path, const struct stat *status) {
    File *file = known(status->st_dev, status->st_ino);
    return file ? file : remember(path, status, false);
}

void forget_files(void) {
    for (int at = 0; at < FILES; at++) files[at].segment = -1, files[at].older_size = 0;
}

/* Treat a file as one from before the job, although its timestamp is recent. Python knows this from a rollback. */
void tg_journal_disown(const char *path) {
    struct stat status;
    if (!enter()) return;
    if (!stat(path, &status)) file_of(path, &status)->older_size = status.st_size;
    leave();
}

/* ---- keeping bytes ---- */

static bool copy(int from, off_t offset, int to, off_t at, off_t length) {
    static char buffer[1 << 18];
    int64_t began = now_ns();
    for (ssize_t done = 1; length > 0 && done > 0; length -= done > 0 ? done : 0) {
        if ((done = syscall(SYS_copy_file_range, from, &offset, to, &at, length, 0)) > 0) continue; /* may reflink */
        done = pread(from, buffer, length < (off_t)sizeof buffer ? length : (off_t)sizeof buffer, offset);
        if (done > 0 && (done = pwrite(to, buffer, done, at)) > 0) offset += done, at += done;
    }
    settings->spent_ns += now_ns() - began;
    return length <= 0;
}

static void name_copy(char *name) {
    sprintf(name, "%ld.%lx.%ld", (long)settings->segment, (long)process, (long)++copies);
}

/* Open the file that collects all byte ranges which this process copies in the segment. Set `name` to its name, and
 * `at` to its end. If the file was deleted to free space, start one under a new name: with the old name, earlier
 * records would point at the wrong bytes. */
static int open_for_bytes(char **name, off_t *at) {
    static char own[64];
    static int64_t of_segment, of_process;
    int fd =
        of_segment == settings->segment && of_process == process ? open(in_journal(own), O_WRONLY | O_CLOEXEC) : -1;
    if (fd < 0) {
        of_segment = settings->segment, of_process = process;
        name_copy(own);
        fd = open_in_journal(own, O_EXCL);
    }
    *name = own, *at = lseek(fd, 0, SEEK_END);
    return fd;
}

static bool keep_bytes(int fd, const char *path, off_t offset, off_t end) {
    char *name;
    off_t at;
    struct stat status;
    int from = open_reader(fd, path), to = open_for_bytes(&name, &at);
    /* If the file has become shorter, the process that truncated it has already copied the missing bytes. */
    if (!fstat(from, &status) && status.st_size < end) end = status.st_size;
    bool is_kept = afford(end - offset) && copy(from, offset, to, at, end - offset);
    int error = errno;
    if (!is_kept && ftruncate(to, at)) {
    } /* drop a partial copy: the program may need the space */
    if (close(to) && is_kept) is_kept = false, error = errno;
    close_reader(from, fd);
    if (end <= offset) return true;
    /* If a mandatory copy has failed, the call will be refused. It then changes nothing, and needs no record. */
    Record line = {"bytes", path, is_kept ? name : "", .size = end - offset, .offset = offset, .at = at};
    if ((is_kept || !must_copy()) && !record(line)) return false;
    errno = error;
    return is_kept;
}

static bool is_kept(const File *file, off_t block) { return file->kept && file->kept[block / 8] >> block % 8 & 1; }

/* Return whether a file still counts as one from before the job. Another rank may have emptied it after this rank
 * opened it, as happens with MPI-IO, and the file then belongs to the job. */
static bool predates_job(File *file, int fd) {
    struct stat status;
    if (file->older_size && fd >= 0 && !fstat(fd, &status) && status.st_size < file->older_size) file->older_size = 0;
    return file->older_size;
}

/* Copy the blocks of a range that this process has not yet copied in this segment. Return false if a needed copy
 * failed. One of `fd` (-1) and `path` (NULL) may be omitted. `change` decides whether a file from before the job is
 * copied too. */
bool keep_range(File *file, int fd, const char *path, off_t offset, size_t length, Overwrite change) {
    char found[PATH_MAX];
    bool is_all_kept = true;
    if (!makes_copies() || offset >= file->size || !length) return true;
    off_t end = length < (size_t)(file->size - offset) ? offset + (off_t)length : file->size;
    if (!file->kept)
        file->kept = mmap(NULL, bitmap_size(file), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (file->kept == MAP_FAILED) file->kept = NULL;
    for (off_t block = offset / BLOCK, first; block * BLOCK < end; block++) {
        for (first = block; block * BLOCK < end && !is_kept(file, block);) block++;
        if (block == first) continue;
        if (!path && !(path_of(fd, found) && is_followed(path = found))) return true;
        off_t from = first * BLOCK, to = block * BLOCK < file->size ? block * BLOCK : file->size;
        /* The setup code of a relaunch must not destroy files from before the job either. But a huge range of such a
         * file is most likely an input that is mapped writable and hardly written, so it is not copied. */
        bool is_owed = must_copy() && to - from <= MAX_FOREIGN_RANGE;
        bool is_worth = change == CERTAIN || (change == POSSIBLE && to - from <= MAX_POSSIBLE_RANGE);
        if (is_followed(path) && (is_worth || is_owed || scope_of(path) == NAMED || !predates_job(file, fd)))
            is_all_kept &= keep_bytes(fd, path, from, to);
        else record((Record){"bytes", path, .size = to - from, .offset = from, .at = NOT_NEEDED});
        if (!is_all_kept && must_copy()) return false;
        for (; first < block && file->kept; first++) file->kept[first / 8] |= 1 << first % 8;
    }
    return is_all_kept;
}

/* ---- keeping whole files ---- */

/* Give a file a second name in the journal. BeeGFS can be set to answer with a symbolic link, which would keep nothing
 * (sysCreateHardlinksAsSymlinks). That counts as a refusal. */
static bool link_in_journal(const char *path, const struct stat *status, const char *name) {
    struct stat made;
    int failed = link(path, in_journal(name));
    if (failed && errno == ENOENT) make_journal(), failed = link(path, in_journal(name));
    if (failed) return false;
    if (!lstat(in_journal(name), &made) && (!S_ISLNK(made.st_mode) || made.st_ino == status->st_ino)) return true;
    unlink(in_journal(name));
    errno = EPERM;
    return false;
}

static bool copy_into_journal(const char *path, const struct stat *status, const char *name) {
    if (S_ISLNK(status->st_mode)) {
        char target[PATH_MAX] = {0};
        return readlink(path, target, sizeof target - 1) > 0 && !symlink(target, in_journal(name));
    }
    int from = open_reader(-1, path), to = open_in_journal(name, O_EXCL);
    struct timespec times[] = {status->st_atim, status->st_mtim};
    bool is_kept = copy(from, 0, to, 0, status->st_size) && !fchmod(to, status->st_mode & 0777) && !futimens(to, times);
    int error = errno;
    close_reader(from, -1);
    if (close(to) && is_kept) is_kept = false, error = errno;
    if (!is_kept) unlink(in_journal(name));
    errno = error;
    return is_kept;
}

static Record removal(const char *path, const struct stat *status, const char *name) {
    return (Record){"removed", path, name, status->st_size,
                    status->st_mtim.tv_sec * 1000000000LL + status->st_mtim.tv_nsec};
}

/* Save a file that a relaunch is about to unlink, where hard links are not allowed. Move the file into the journal, and
 * create an empty file in its place, so that the program's unlink still succeeds. */
static bool move_into_journal(const char *path, const struct stat *status, const char *name) {
    if (!record(removal(path, status, name))) return false;
    if (rename(path, in_journal(name))) return record((Record){"failed", path, .offset = 1}), false;
    close(open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600));
    return true;
}

/* Save a file that is about to be removed, or replaced by a rename. A hard link is enough, unless the journal is on
 * another file system, which takes a real copy. Return whether the removal was recorded.
 * `is_unlinked` says that the call is an unlink. Only then may move_into_journal be used: if we are permitted to rename
 * the file away, the program's unlink will be permitted too. */
bool keep_file(const char *path, const struct stat *status, bool is_unlinked) {
    char name[64];
    File *file = known(status->st_dev, status->st_ino);
    name_copy(name);
    bool is_needed = makes_copies() && !(file && file->is_new) && is_followed(path);
    bool is_kept = is_needed && afford(status->st_size);
    if (is_kept && !link_in_journal(path, status, name)) {
        if (is_unlinked && must_copy() && errno != EXDEV && move_into_journal(path, status, name)) return true;
        is_kept = copy_into_journal(path, status, name);
    }
    if (is_needed && !is_kept && must_copy()) return false;
    Record line = removal(path, status, is_kept ? name : "");
    line.at = is_followed(path) ? 0 : NOT_NEEDED;
    return record(line);
}

/* Save a large file that is about to be emptied by linking it into the journal, and replacing it with an empty file of
 * the same group and mode. That avoids copying the content into the journal, and back again at the rollback.
 *
 * This is done only in the setup code, where no rank has the file open yet, and only in a relaunch, since the program
 * might notice the new inode. If several ranks try at once, only one can create the link, whose name contains the inode
 * number. The others wait until the inode has changed, so that all ranks open the same file. */
void swap_for_empty(const char *path, struct stat *status) {
    char name[64], twin[64];
    if (status->st_nlink == 1 && status->st_uid == geteuid() && is_followed(path) && afford(status->st_size)) {
        snprintf(name, sizeof name, "%ld.inode.%lu", (long)settings->segment, (unsigned long)status->st_ino);
        name_copy(twin);
        int fd = open_in_journal(twin, O_EXCL);
        bool is_ready = !fchown(fd, -1, status->st_gid) && !fchmod(fd, status->st_mode & 07777);
        close(fd);
        if (is_ready && link_in_journal(path, status, name)) {
            bool is_recorded = record(removal(path, status, name)) && record((Record){"made", path});
            if (!is_recorded || rename(in_journal(twin), path)) unlink(in_journal(name));
        }
        unlink(in_journal(twin));
    }
    snprintf(name, sizeof name, "%ld.inode.%lu", (long)settings->segment, (unsigned long)status->st_ino);
    for (ino_t old = status->st_ino, naps = 0; naps < 2000 && !access(in_journal(name), F_OK); naps++)
        if (stat(path, status) || status->st_ino != old || usleep(1000)) return;
}
