/* Decide what to record for each file operation of the program.
 *
 * The wrappers in calls.c and streams.c call the before_* and after_* functions here. This file tracks which
 * descriptors and mappings write to output files. journal.h has the rules and the terms, and loops/outputs/records.py
 * lists the kinds of record, such as "new", "open" and "left". */
#include "journal.h"

#include <ftw.h>
#include <sys/mman.h>

enum { LARGE = 1 << 20, MAPPINGS = 64 };
/* The `at` field of a record that opens a file: whether a tally counts the writes to the file. */
enum { BLIND, COUNTED };
/* If a descriptor has been idle for this long, its next write first checks whether someone else has written the
 * file. */
#define IDLE_NS 10000000

typedef struct {
    enum { UNKNOWN, IGNORED, WRITTEN } state;
    bool is_blind;
    dev_t device;
    ino_t inode;
    off_t rewritten; /* all bytes before this offset were written through this descriptor */
    int64_t lag_ns, written_ns;
    Tally tally;
} Descriptor;

static Descriptor descriptors[DESCRIPTORS];
static int highest = -1;

/* The writable memory mappings of output files, so that munmap can be recorded as closing the file. If a mapping is not
 * in this table, its file counts as open until the process ends. */
static struct {
    void *address;
    size_t length;
    ino_t inode;
    bool is_recorded;
    char path[PATH_MAX];
} mappings[MAPPINGS];
static int mapping_count;

static int64_t time_of(const struct stat *status) {
    return status->st_mtim.tv_sec * 1000000000LL + status->st_mtim.tv_nsec;
}

static bool record_status(const char *kind, const char *path, const struct stat *status, int64_t at) {
    return record((Record){kind, path, .size = status->st_size, .time = time_of(status), .at = at});
}

/* Release the lock, and return whether the real call may go ahead. `is_safe` says whether the call could be undone. If
 * not, it is refused in the setup code of a relaunch (rule 2), and goes ahead in any other phase. */
static bool leave_or_refuse(bool is_safe, const char *path) {
    int error = errno;
    bool is_refused = !is_safe && settings->phase == START && settings->is_relaunch;
    if (is_refused)
        dprintf(STDERR_FILENO,
                "taskgraph: %s stays as it is: it has the work of the job so far, and no copy can be kept in %s (%s). "
                "Make room there, and start the job again\n",
                path, settings->directory, strerror(error));
    leave();
    if (is_refused) errno = error;
    return !is_refused;
}

/* ---- tallies: upper bounds for a file's size and modification time, if only the job has written it ---- */

/* Write a descriptor's tally to the log, including a further write. Begin a new line if the tally has no current
 * one. */
static void write_tally(int fd, off_t extent, off_t appended, int64_t time) {
    char path[PATH_MAX];
    Tally *tally = &descriptors[fd].tally;
    if (is_current(tally)) {
        update_tally(tally, extent > tally->extent ? extent : tally->extent, tally->appended + appended, time);
        if (tally->log >= 0) return;
    }
    if (path_of(fd, path) && is_followed(path)) begin_tally(tally, path, extent, appended, time);
    else *tally = (Tally){.log = -1};
}

static int counting_of(bool is_blind) { return is_blind || settings->phase == NOTES ? BLIND : COUNTED; }

static bool is_counted(int fd) { return is_being_written(fd) && counting_of(descriptors[fd].is_blind) == COUNTED; }

/* Update the tally in the log before a write. The process may be killed before, during or after the write, so the tally
 * assumes the most: the full length, and a modification time up to SERVER_LAG_NS from now. after_write then replaces
 * these bounds by the actual values. */
static void announce_write(Write *write, int fd, off_t offset, size_t length, bool is_append) {
    off_t size = length < TO_THE_END / 4 ? length : TO_THE_END / 4;
    if (!is_counted(fd)) return;
    *write = (Write){fd, offset, is_append};
    write_tally(fd, is_append ? 0 : offset + size, is_append ? size : 0, now_ns() + SERVER_LAG_NS);
}

static void count_write(int fd, off_t extent, off_t appended) {
    Descriptor *own = &descriptors[fd];
    own->written_ns = now_ns();
    write_tally(fd, extent, appended, own->written_ns + own->lag_ns);
    if (extent > own->tally.extent) own->tally.extent = extent;
    own->tally.appended += appended;
}

ssize_t after_write(const Write *write, ssize_t result) {
    if (write->fd < 0 || !enter()) return result;
    off_t written = result > 0 ? result : 0;
    if (is_counted(write->fd))
        count_write(write->fd, write->is_append ? 0 : write->offset + written, write->is_append ? written : 0);
    leave();
    return result;
}

/* ---- opening, creating, removing and renaming ---- */

/* Write a record for `change->path`, and count it so that after_change can withdraw it. */
static bool announce(Change *change, Record line) {
    line.path = change->path;
    bool is_recorded = record(line);
    change->records += is_recorded;
    return is_recorded;
}

/* Build the record for creating a file or directory. Its `size` and `time` hold the loop and the step by which the
 * current steps will be over. After a rollback, a file that the job has not created again by that step is put back.
 *
 * For an open, `stamp` is taken before we check whether the file exists. If two ranks create the same file at once,
 * both record it as new, and neither record may sort after the other rank's writes. */
static Record creation(const char *kind, int64_t stamp, int64_t at) {
    return (Record){kind, .size = settings->loop, .time = settings->step, .at = at, .stamp = stamp};
}

/* Record an open, and copy the content that it endangers. Return false if a needed record or copy failed. */
static bool opening(Change *change, int directory, const char *name, int flags) {
    struct stat status;
    int64_t began = stamp_ns(), counting = counting_of(change->is_blind);
    bool exists = real_path(directory, name, change->path);
    if (!(exists || place_of(directory, name, change->path))) return true;
    if (scope_of(change->path) == CACHE) announce(change, (Record){"cached"});
    if (!is_followed(change->path)) return true;
    if (lstat(change->path, &status)) {
        Record line = creation("new", began, counting);
        line.offset = is_child && flags & O_APPEND;
        if ((change->is_opened = change->is_new = flags & O_CREAT)) announce(change, line);
        return true;
    }
    if (!is_ordinary(&status) || (flags & O_CREAT && flags & O_EXCL) || !(flags & (O_ACCMODE | O_TRUNC))) return true;
    if (access(change->path, W_OK)) return true;
    change->is_opened = true, change->is_emptied = flags & O_TRUNC;
    if (change->is_emptied && status.st_size >= LARGE && settings->phase == START && settings->is_relaunch)
        swap_for_empty(change->path, &status);
    Record line = {change->is_emptied ? "rewrite" : "open", .size = status.st_size, .time = time_of(&status),
                   .at = counting};
    bool is_recorded = announce(change, line);
    File *file = file_of(change->path, &status);
    if (!change->is_emptied && (!change->is_blind || flags & O_APPEND)) return true;
    if (change->is_emptied) file->older_size = 0;
    if (!is_recorded && status.st_size && settings->phase == START) return false;
    return keep_range(file, -1, change->path, 0, TO_THE_END, change->is_emptied ? CERTAIN : POSSIBLE);
}

bool before_open(Change *change, int directory, const char *path, int flags, bool is_blind) {
    change->records = change->is_opened = change->is_new = change->is_emptied = 0, change->is_blind = is_blind;
    if (!(flags & (O_ACCMODE | O_CREAT | O_TRUNC)) || flags & (O_PATH | O_DIRECTORY) || !path || !enter()) return true;
    return leave_or_refuse(opening(change, directory, path, flags), change->path);
}

static void begin_writing(int fd, const char *path, const struct stat *status, bool is_blind) {
    descriptors[fd] = (Descriptor){WRITTEN, is_blind, status->st_dev, status->st_ino, .tally.log = -1};
    descriptors[fd].lag_ns = lag_ns(path, status->st_dev);
    if (fd > highest) highest = fd;
}

void after_open(const Change *change, int fd) {
    struct stat status;
    if (fd < 0) after_change(change, fd);
    if (fd < 0 || fd >= DESCRIPTORS) return;
    if (descriptors[fd].state && !is_own_call()) descriptors[fd].state = UNKNOWN;
    if (!change->is_opened || !enter()) return;
    if (!fstat(fd, &status)) {
        begin_writing(fd, change->path, &status, change->is_blind);
        if (change->is_new) remember(change->path, &status, !status.st_size);
        /* Creating or emptying the file has set its modification time, which the tally must allow for. */
        if ((change->is_new || change->is_emptied) && is_counted(fd)) count_write(fd, 0, 0);
    }
    leave();
}

bool before_make(Change *change, int directory, const char *path, bool is_directory) {
    struct stat status;
    change->records = 0;
    if (!enter()) return true;
    if (place_of(directory, path, change->path) && is_followed(change->path) && lstat(change->path, &status))
        announce(change, creation(is_directory ? "mkdir" : "made", 0, 0));
    leave();
    return true;
}

void after_temporary_directory(const char *name) {
    char path[PATH_MAX];
    if (!name || !enter()) return;
    if (place_of(AT_FDCWD, name, path) && is_followed(path)) record((Record){"mkdir", path});
    leave();
}

static bool removing(Change *change, bool is_unlink) {
    struct stat status;
    if (lstat(change->path, &status)) return true;
    if (S_ISDIR(status.st_mode)) return announce(change, (Record){"rmdir", .offset = status.st_mode & 07777}), true;
    if (!is_ordinary(&status) && !S_ISLNK(status.st_mode)) return true;
    bool is_recorded = keep_file(change->path, &status, is_unlink);
    change->records += is_recorded;
    return is_recorded;
}

bool before_remove(Change *change, int directory, const char *path, bool is_unlink) {
    change->records = 0;
    if (!enter()) return true;
    bool is_output = place_of(directory, path, change->path) && is_followed(change->path);
    return leave_or_refuse(!is_output || removing(change, is_unlink), change->path);
}

static struct {
    size_t source_length;
    const char *target;
} arrival;

static int note_arrival(const char *path, const struct stat *status, int type, struct FTW *walk) {
    char target[PATH_MAX];
    Record line = creation(S_ISDIR(status->st_mode) ? "mkdir" : "made", 0, 0);
    line.path = target;
    int length = snprintf(target, PATH_MAX, "%s%s", arrival.target, path + arrival.source_length);
    if (length < PATH_MAX && is_followed(target)) record(line);
    return 0;
}

/* Record that the directory `source`, which is not followed, is renamed to the followed path `target`. Everything in it
 * counts as newly created. These records cannot be withdrawn, so write none if the rename is bound to fail: across file
 * systems, or onto a directory that is not empty. */
static void arriving(const char *source, const struct stat *status, const char *target) {
    char parent[PATH_MAX];
    struct stat there;
    strrchr(strcpy(parent, target), '/')[1] = 0;
    if (stat(parent, &there) || there.st_dev != status->st_dev || has_entries(target)) return;
    arrival.source_length = strlen(source), arrival.target = target;
    nftw(source, note_arrival, 16, FTW_PHYS);
}

static bool renaming(Change *change, const char *source, const struct stat *status) {
    bool was_followed = is_followed(source), stays_followed = is_followed(change->path);
    if (scope_of(change->path) == CACHE) announce(change, (Record){"cached"});
    Record line = {S_ISDIR(status->st_mode) ? "moved" : "renamed", .other = source, status->st_size, time_of(status)};
    if (stays_followed && !removing(change, false)) return false;
    if (was_followed && (stays_followed || S_ISDIR(status->st_mode))) return announce(change, line);
    /* The file moves to a path that is not followed, where we would miss later changes. So treat it as removed. */
    if (was_followed) return strcpy(change->path, source), removing(change, false);
    if (stays_followed && S_ISDIR(status->st_mode)) arriving(source, status, change->path);
    else if (stays_followed) announce(change, creation("made", 0, 0));
    return true;
}

bool before_rename(Change *change, int from_directory, const char *from, int to_directory, const char *to) {
    char source[PATH_MAX];
    struct stat status, target;
    change->records = 0;
    if (!enter()) return true;
    bool is_change = place_of(from_directory, from, source) && place_of(to_directory, to, change->path) &&
                     !lstat(source, &status) && (lstat(change->path, &target) || target.st_ino != status.st_ino);
    return leave_or_refuse(!is_change || renaming(change, source, &status), change->path);
}

bool before_exchange(Change *change, int from_directory, const char *from, int to_directory, const char *to) {
    char source[PATH_MAX];
    change->records = 0;
    if (!enter()) return true;
    if (place_of(from_directory, from, source) && place_of(to_directory, to, change->path) &&
        (is_followed(source) || is_followed(change->path)))
        announce(change, (Record){"exchanged", .other = source});
    leave();
    return true;
}

int after_change(const Change *change, int result) {
    if (result < 0 && change->records && enter()) {
        record((Record){"failed", change->path, .offset = change->records});
        leave();
    }
    return result;
}

/* ---- descriptors ---- */

bool is_being_written(int fd) { return fd >= 0 && fd < DESCRIPTORS && descriptors[fd].state == WRITTEN; }

static bool may_be_output(int fd) { return fd >= 0 && fd < DESCRIPTORS && descriptors[fd].state != IGNORED; }

void forget_descriptors(void) {
    for (; highest >= 0; highest--) descriptors[highest].state = UNKNOWN;
    for (int at = 0; at < mapping_count; at++) mappings[at].is_recorded = false;
}

/* Return whether `fd` writes to an output file. A descriptor whose open we did not see, such as an inherited or
 * duplicated one, is examined and recorded at its first use. `is_new` says that its file has just been created. */
static bool adopt(int fd, bool is_new) {
    char path[PATH_MAX];
    struct stat status;
    if (descriptors[fd].state == UNKNOWN) {
        descriptors[fd].state = IGNORED;
        if (fd > highest) highest = fd;
        if (fstat(fd, &status) || !S_ISREG(status.st_mode) || !(fcntl(fd, F_GETFL) & O_ACCMODE)) return false;
        if (is_set_aside(fd) || !path_of(fd, path) || !is_followed(path) || !is_ordinary(&status)) return false;
        begin_writing(fd, path, &status, fd <= STDERR_FILENO || has_stream(fd));
        int64_t counting = counting_of(descriptors[fd].is_blind);
        Record line = creation("new", 0, counting);
        line.path = path;
        if (is_new) record(line), remember(path, &status, true);
        else record_status("open", path, &status, counting), file_of(path, &status);
    }
    return descriptors[fd].state == WRITTEN;
}

/* Return true if the file was modified after our last write through `fd`, which reveals another writer. The check is
 * skipped on network file systems, where fstat would first flush all our writes to the server. */
static bool has_changed_meanwhile(int fd) {
    struct stat status;
    Descriptor *own = &descriptors[fd];
    if (own->lag_ns || own->is_blind || !own->written_ns || now_ns() < own->written_ns + IDLE_NS) return false;
    return !fstat(fd, &status) && time_of(&status) > own->written_ns;
}

/* Prepare for a write through `fd`. Return the file's cache entry, or NULL if no copies are needed. The file's size and
 * modification time are recorded before the first write of a segment, and again after another writer has changed it. */
static File *written_file(int fd) {
    char path[PATH_MAX];
    struct stat status;
    if (!adopt(fd, false)) return NULL;
    File *file = known(descriptors[fd].device, descriptors[fd].inode);
    if (settings->phase == NOTES || (file && !has_changed_meanwhile(fd))) return file;
    if (fstat(fd, &status) || !path_of(fd, path) || !is_followed(path)) return NULL;
    record_status("size", path, &status, 0);
    descriptors[fd].tally.log = -1;
    return file_of(path, &status);
}

void after_temporary(int fd) {
    if (fd < 0 || fd >= DESCRIPTORS || !enter()) return;
    descriptors[fd].state = UNKNOWN;
    adopt(fd, true);
    leave();
}

/* Start tracking standard output or error of a child process if it is redirected to an output file. This cannot wait
 * for the first write, because stdio writes from within libc, unseen by our wrappers. */
void after_redirect(int fd) {
    if (!is_child || fd < STDOUT_FILENO || fd > STDERR_FILENO || !enter()) return;
    adopt(fd, false);
    leave();
}

static bool leave_or_refuse_write(bool is_safe, int fd) {
    char path[PATH_MAX] = "";
    int error = errno;
    if (!is_safe) path_of(fd, path), errno = error;
    return leave_or_refuse(is_safe, path);
}

bool before_write(Write *write, int fd, off_t offset, size_t length) {
    write->fd = -1;
    if (!may_be_output(fd) || !enter()) return true;
    File *file = written_file(fd);
    bool is_safe = true;
    if (is_being_written(fd)) {
        bool is_append = fcntl(fd, F_GETFL) & O_APPEND;
        if (offset == AT_POSITION) offset = is_append ? 0 : lseek(fd, 0, SEEK_CUR);
        if (!is_append && offset == descriptors[fd].rewritten && length < TO_THE_END)
            descriptors[fd].rewritten += length;
        if (file && !is_append && offset >= 0) is_safe = keep_range(file, fd, NULL, offset, length, CERTAIN);
        if (offset >= 0) announce_write(write, fd, offset, length, is_append);
    }
    return leave_or_refuse_write(is_safe, fd);
}

/* Record a truncation. It counts as emptying the file if all bytes that remain were written through this descriptor.
 * Fortran and MPI-IO replace a file in this way instead of with O_TRUNC; Fortran truncates after writing the first
 * line. */
bool before_truncate(Write *write, int fd, off_t length) {
    char path[PATH_MAX];
    write->fd = -1;
    if (length < 0 || !may_be_output(fd) || !enter()) return true;
    File *file = written_file(fd);
    bool is_safe = true;
    if (is_being_written(fd) && path_of(fd, path)) {
        bool is_emptied = length <= descriptors[fd].rewritten;
        if (is_emptied) record((Record){"emptied", path});
        if (is_emptied && file) file->older_size = 0;
        record((Record){"cut", path});
        if (file) is_safe = keep_range(file, fd, NULL, length, TO_THE_END, CERTAIN);
        announce_write(write, fd, length, 0, false);
    }
    return leave_or_refuse_write(is_safe, fd);
}

void before_allocate(Write *write, int fd, off_t end) {
    write->fd = -1;
    if (end < 0 || !may_be_output(fd) || !enter()) return;
    written_file(fd);
    announce_write(write, fd, end, 0, false);
    leave();
}

/* Copy a range that may from now on be written without passing through our wrappers, and stop counting the writes of
 * `fd`. */
bool before_blind_write(int fd, off_t offset, size_t length) {
    char path[PATH_MAX];
    if (!may_be_output(fd) || !enter()) return true;
    File *file = written_file(fd);
    bool is_safe = true;
    if (is_being_written(fd)) {
        if (!descriptors[fd].is_blind && path_of(fd, path)) record((Record){"blind", path});
        descriptors[fd].is_blind = true;
        if (offset == AT_POSITION) offset = lseek(fd, 0, SEEK_CUR);
        if (file && offset >= 0 && !(fcntl(fd, F_GETFL) & O_APPEND))
            is_safe = keep_range(file, fd, NULL, offset, length, POSSIBLE);
    }
    return leave_or_refuse_write(is_safe, fd);
}

/* Copy the range of a writable shared mapping. The mapping can outlive its descriptor, so record it as a separate
 * "open" of the file. */
bool before_map(int fd, off_t offset, size_t length) {
    char path[PATH_MAX];
    struct stat status;
    if (!may_be_output(fd) || !enter()) return true;
    File *file = written_file(fd);
    if (is_being_written(fd) && path_of(fd, path) && !fstat(fd, &status)) {
        record_status("open", path, &status, BLIND);
        settings->has_maps = true;
    }
    return leave_or_refuse_write(!file || keep_range(file, fd, NULL, offset, length, MAPPED), fd);
}

/* Add a mapping to the table, except on a network file system. There the server may set the modification time long
 * after the last write, so the time that we would record at munmap would not be final. */
void *after_map(void *address, int fd, size_t length) {
    if (address == MAP_FAILED || !is_being_written(fd) || descriptors[fd].lag_ns || !enter()) return address;
    if (mapping_count < MAPPINGS && path_of(fd, mappings[mapping_count].path)) {
        __typeof__(*mappings) *own = &mappings[mapping_count++];
        own->address = address, own->length = length, own->inode = descriptors[fd].inode, own->is_recorded = true;
    }
    leave();
    return address;
}

static int mapping_at(const void *address) {
    int at = mapping_count;
    while (at-- && mappings[at].address != address) {
    }
    return at;
}

void after_unmap(void *address, size_t length) {
    struct stat status;
    if (mapping_at(address) < 0 || !enter()) return;
    int at = mapping_at(address);
    if (at >= 0) {
        bool is_closed = mappings[at].is_recorded && length >= mappings[at].length;
        if (is_closed && !stat(mappings[at].path, &status) && status.st_ino == mappings[at].inode)
            record_status("left", mappings[at].path, &status, 0);
        mappings[at] = mappings[--mapping_count];
    }
    leave();
}

/* Record the size of a file that is mapped at a boundary. A mapping that the logs do not show yet is recorded as
 * "open". */
static void hold_mapped(const char *path, const struct stat *status) {
    bool is_known = false;
    for (int at = 0; at < mapping_count; at++)
        if (mappings[at].inode == status->st_ino) {
            record_status(mappings[at].is_recorded ? "size" : "open", path, status, BLIND);
            is_known = mappings[at].is_recorded = true;
        }
    if (!is_known) record_status("open", path, status, BLIND);
}

void before_close(Change *change, int fd) {
    change->is_opened = false;
    if (fd < 0 || fd >= DESCRIPTORS || descriptors[fd].state == UNKNOWN || is_own_call()) return;
    int error = errno;
    change->is_opened = descriptors[fd].state == WRITTEN && path_of(fd, change->path);
    descriptors[fd].state = UNKNOWN, errno = error;
}

void after_close(const Change *change) {
    struct stat status;
    if (!change->is_opened || !enter()) return;
    if (!stat(change->path, &status)) record_status("left", change->path, &status, 0);
    leave();
}

/* ---- for Python ---- */

/* Record the size of a file that stays open across a boundary. Also copy its bytes from the offset `unseen` on, because
 * blind writes may overwrite them. An `fd` of -1 means that the file is mapped. */
void tg_journal_hold(const char *path, int fd, int64_t unseen, int is_preloaded) {
    struct stat status;
    if (!enter()) return;
    if (!stat(path, &status)) {
        if (fd < 0) hold_mapped(path, &status);
        else record_status("size", path, &status, fingerprint(fd, path, status.st_size));
        if (is_preloaded && may_be_output(fd) && adopt(fd, false)) descriptors[fd].tally.log = -1;
        keep_range(file_of(path, &status), fd, path, unseen, TO_THE_END, fd < 0 ? MAPPED : POSSIBLE);
    }
    leave();
}

/* Add a record that only has a kind and a path. */
void tg_journal_note(const char *kind, const char *path) {
    if (!enter()) return;
    record((Record){kind, path});
    leave();
}

/* Record the size and modification time of each file that this process still has open, as if it closed them now. */
__attribute__((destructor)) void tg_journal_settle(void) {
    Change change;
    bool is_flushed = false;
    for (int fd = 0; is_on() && fd <= highest; fd++)
        if (is_being_written(fd)) {
            if (!is_flushed) is_flushed = true, fflush(NULL);
            before_close(&change, fd), after_close(&change);
        }
}

/* If this library is not preloaded, its wrappers see no calls, and Python calls the following functions from its audit
 * hook instead. Those with a result return 0, or the errno with which the call must be refused.
 * tg_journal_opening writes the file's real path to `found` if the file is an output, and an empty string otherwise. */
int tg_journal_opening(const char *path, int flags, char *found) {
    Change change;
    bool goes_ahead = before_open(&change, AT_FDCWD, path, flags, true);
    strcpy(found, change.is_opened && goes_ahead ? change.path : "");
    return goes_ahead ? 0 : (after_change(&change, -1), errno);
}

int tg_journal_removing(int directory, const char *path, int is_unlink) {
    Change change;
    return before_remove(&change, directory, path, is_unlink) ? 0 : errno;
}

int tg_journal_renaming(int from_directory, const char *from, int to_directory, const char *to) {
    Change change;
    return before_rename(&change, from_directory, from, to_directory, to) ? 0 : (after_change(&change, -1), errno);
}

void tg_journal_making(int directory, const char *path, int is_directory) {
    before_make(&(Change){0}, directory, path, is_directory);
}

void tg_journal_closed(const char *path) {
    Change change = {.is_opened = true};
    snprintf(change.path, PATH_MAX, "%s", path);
    after_close(&change);
}
