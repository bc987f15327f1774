/* Record how to undo each change to a file, before the change is made.
 *
 * This library wraps the functions of libc that change files. It only records: Python decides what is rolled back
 * (taskgraph/loops/outputs/), and records.py there describes the lines of a log.
 *
 * Rule 1: the program does not notice the journal. Its calls succeed, errno is preserved, it keeps its file locks, and
 * the journal gives up disk space when the program needs it.
 * Rule 2, the exception to rule 1: the setup code of a relaunch must not destroy what an earlier launch has written. A
 * call that would do so fails if we cannot save what is needed to undo it.
 * Rule 3: a record is in the log before its change is in the file.
 * Rule 4: each process has its own log, so no process waits for another. Timestamps order the records of different
 * logs.
 *
 * Terms:
 * - Setup code: the code before the program's loop. A relaunch runs it again after a failure.
 * - Segment: the time from one snapshot boundary to the next, and the records of that time.
 * - Followed: a path is followed if changes to it are recorded (scope.c).
 * - Copy: old content of a file, saved in the journal's directory. To "keep" bytes is to make such a copy.
 * - Blind: a write is blind if it bypasses our wrappers, as the writes of C streams and of memory mappings do.
 * - Tally: a log line that counts the writes of one descriptor. A rollback compares the file's size and modification
 *   time with the tallies, to detect writers other than the job.
 *
 * calls.c and streams.c contain the wrappers, which report each call to journal.c. That file decides what to record,
 * asking scope.c which paths matter. log.c writes the records, and copies.c saves the old content. process.c holds the
 * settings and the lock. Python calls the functions named tg_journal_* through ctypes. */
#pragma once
#undef _FORTIFY_SOURCE /* it would define inline functions with the names of our wrappers */
#undef _FILE_OFFSET_BITS
#define _GNU_SOURCE 1
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <unistd.h>

/* The size of our tables of descriptors. For a higher descriptor we record only the open, and not the writes. */
#define DESCRIPTORS (1 << 16)
/* As an offset: the descriptor's current position. */
#define AT_POSITION ((off_t) - 1)
/* As a length: up to the end of the file. */
#define TO_THE_END ((size_t)LONG_MAX / 2)
/* The most by which a file's modification time may differ from our clock on a network file system. There the server
 * sets the time, and does so only when this host writes back its cache. */
#define SERVER_LAG_NS 120000000000LL

#pragma GCC visibility push(hidden)

/* ---- process.c ---- */

/* The phases of recording. START: the setup code, with copies. NOTES: the setup code of a launch that has nothing to
 * resume, so the records stay in memory and no copies are made. CHILD: a child process during the loop. COMMIT: a
 * thread in a call of tg.on_commit. PAUSED: a thread whose changes are not recorded. Python also sets 'l' for the
 * loop. */
enum { OFF = 0, NOTES = 'n', START = 's', CHILD = 'k', COMMIT = 'c', PAUSED = 'p' };

/* Announces that a process has opened a log. `number` counts these announcements from 1, and is written last. */
typedef struct {
    int64_t number, segment, process;
} OpenedLog;
enum { OPENED_LOGS = 1024 };

/* The rank's Python code writes the settings into memory that child processes share. recorder.py describes the
 * fields. */
typedef struct {
    int64_t token, segment, budget, spent_ns, failures, has_maps, phase;
    int64_t rank_process, clock_ns, born_ns, is_relaunch, loop, step;
    char root[PATH_MAX], directory[PATH_MAX], previous[PATH_MAX], scope[4 * PATH_MAX];
    int64_t log_count;
    OpenedLog opened_logs[OPENED_LOGS];
} Settings;

extern Settings *settings;
extern int64_t process;
extern bool is_child;
extern __thread int thread_phase;

int64_t now_ns(void);
bool is_on(void);
bool is_own_call(void);
bool enter(void);
void leave(void);

/* ---- scope.c ---- */

/* How changes to a path are treated. UNFOLLOWED: not recorded. CACHE: noted, but never undone. FOLLOWED: recorded, and
 * undone if the file belongs to the job. NAMED: listed in outputs=, so undone even for child processes and for files
 * that existed before the job. */
typedef enum { UNFOLLOWED, CACHE, FOLLOWED, NAMED } Scope;

Scope scope_of(const char *path);
bool is_followed(const char *path);
const char *below(const char *path, const char *directory);
bool ends_with(const char *path, const char *end);
bool path_of(int fd, char *path);
bool real_path(int directory, const char *name, char *path);
bool place_of(int directory, const char *name, char *path);
bool has_entries(const char *path);
bool is_ordinary(const struct stat *status);
int64_t lag_ns(const char *path, dev_t device);

/* ---- log.c ---- */

typedef struct {
    const char *kind, *path, *other;
    int64_t size, time, offset, at, stamp; /* a stamp of 0 means the current time */
} Record;

/* What one descriptor has written in a segment. Each write updates the tally's log line in place. */
typedef struct {
    /* `log` is the sequence number of the log file that contains the line, or -1 if there is no line. `place` is the
     * offset of the line's numbers in that file, and `stamp` is the line's timestamp. */
    int64_t log, place, stamp;
    uint32_t checksum; /* checksum of the line's fixed part, which precedes the numbers */
    int phase;
    off_t extent, appended; /* the highest offset written, and the number of bytes written with O_APPEND */
    bool is_of_thread;      /* a thread other than the main thread has written */
} Tally;

int64_t stamp_ns(void);
uint32_t adler32(uint32_t checksum, const char *from, const char *to);
char *in_journal(const char *name);
void make_journal(void);
int open_in_journal(const char *name, int flags);
int set_aside(int fd);
bool is_set_aside(int fd);
bool record(Record line);
bool is_current(const Tally *tally);
void begin_tally(Tally *tally, const char *path, off_t extent, off_t appended, int64_t time);
void update_tally(Tally *tally, off_t extent, off_t appended, int64_t time);
void close_log(void);

/* ---- copies.c ---- */

/* The `at` field of a record that has no copy because a rollback would not undo its change. */
enum { NOT_NEEDED = -1 };

/* Which blocks of a file this process has copied in the current segment. This is only a cache: if an entry is evicted,
 * the blocks are copied a second time. */
typedef struct {
    dev_t device;
    ino_t inode;
    int64_t segment;
    off_t size;       /* the size when first seen in the segment; bytes beyond it are new, and need no copy */
    off_t older_size; /* if not 0, the file existed before the job, and had this size */
    uint8_t *kept;    /* bitmap of the blocks that need no further copy */
    bool is_new;
} File;

File *known(dev_t device, ino_t inode);
File *remember(const char *path, const struct stat *status, bool is_new);
File *file_of(const char *path, const struct stat *status);
/* Whether a range is about to be overwritten, may be so by writes that we do not see, or is mapped. Programs map their
 * inputs writable without meaning to write them. */
typedef enum { CERTAIN, POSSIBLE, MAPPED } Overwrite;
bool keep_range(File *file, int fd, const char *path, off_t offset, size_t length, Overwrite change);
bool keep_file(const char *path, const struct stat *status, bool is_unlinked);
void swap_for_empty(const char *path, struct stat *status);
int64_t fingerprint(int fd, const char *path, off_t size);
void close_unless_locked(int fd);
void close_readers(void);
void forget_files(void);
bool freed_space_for_retry(int result);

/* ---- journal.c ---- */

/* A call that opens, creates, removes or renames a path. Its records are written before the call, and `records` counts
 * them, so that they can be withdrawn if the call fails. */
typedef struct {
    int records;
    bool is_opened, is_new, is_emptied, is_blind;
    char path[PATH_MAX];
} Change;

/* A write in progress. before_write fills this in, and after_write uses it to update the tally. */
typedef struct {
    int fd; /* -1 if the write is not counted in a tally */
    off_t offset;
    bool is_append;
} Write;

/* A wrapper calls before_* ahead of the real call, and after_* once that has returned. If a before_* function returns
 * false, it has set errno, and the wrapper must not make the real call (rule 2).
 * `is_blind` means that writes to the opened file will bypass this library, so all bytes that they might overwrite are
 * copied at once. */
bool before_open(Change *change, int directory, const char *path, int flags, bool is_blind);
void after_open(const Change *change, int fd);
bool before_make(Change *change, int directory, const char *path, bool is_directory);
bool before_remove(Change *change, int directory, const char *path, bool is_unlink);
bool before_rename(Change *change, int from_directory, const char *from, int to_directory, const char *to);
bool before_exchange(Change *change, int from_directory, const char *from, int to_directory, const char *to);
int after_change(const Change *change, int result);

void after_temporary(int fd);
void after_temporary_directory(const char *path);
bool before_write(Write *write, int fd, off_t offset, size_t length);
bool before_truncate(Write *write, int fd, off_t length);
void before_allocate(Write *write, int fd, off_t end);
ssize_t after_write(const Write *write, ssize_t result);
bool before_blind_write(int fd, off_t offset, size_t length);
bool before_map(int fd, off_t offset, size_t length);
void *after_map(void *address, int fd, size_t length);
void after_unmap(void *address, size_t length);
void before_close(Change *change, int fd);
void after_close(const Change *change);
void after_redirect(int fd);
bool is_being_written(int fd);
void forget_descriptors(void);

/* ---- streams.c ---- */

bool has_stream(int fd);

#pragma GCC visibility pop

/* Look up the next definition of a function that we wrap. Calling that one, instead of the kernel, lets other preloaded
 * libraries see each call too. */
#define NEXT(name)                                      \
    ({                                                  \
        static __typeof__(name) *next;                  \
        next ? next : (next = dlsym(RTLD_NEXT, #name)); \
    })
#define BOTH(define, name) define(name) define(name##64)
