/* Record how to undo each change to a file, before the change is made. This is mechanism only: Python decides what is
 * undone (taskgraph/loops/outputs/), and records.py there describes the lines of a log.
 *
 * Rule 1: the program does not notice the journal. Its calls succeed, errno stays, and it keeps its locks and its room.
 * Rule 2: but a relaunch must not destroy what the first launch has written. Such a call fails if it cannot be undone.
 * Rule 3: a record is in the log before its change is in the file.
 * Rule 4: each process has a log of its own, so none waits for another. The times of the records give their order.
 *
 * calls.c and streams.c replace the functions of libc, and tell journal.c. That decides what to record, by scope.c, and
 * has log.c write the records and copies.c keep the old content. process.c has the settings and the lock. Python calls
 * the functions that are named tg_journal_*, through ctypes. */
#pragma once
#undef _FORTIFY_SOURCE /* its inline functions have the names that calls.c defines */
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

#define DESCRIPTORS (1 << 16) /* higher ones are seen only when they are opened */
#define AT_POSITION ((off_t) - 1)
#define TO_THE_END ((size_t)LONG_MAX / 2)
/* How far the time of a file may be from our clock, if a server sets it when our cache is written back. */
#define SERVER_LAG_NS 120000000000LL

#pragma GCC visibility push(hidden)

/* ---- process.c ---- */

enum { OFF = 0, NOTES = 'n', START = 's', CHILD = 'k', COMMIT = 'c', PAUSED = 'p' };

/* A rank writes these, and shares them with its children. recorder.py describes the fields. */
typedef struct {
    int64_t token, segment, budget, spent_ns, failures, has_maps, phase;
    int64_t rank_process, clock_ns, born_ns, is_relaunch, loop, step;
    char root[PATH_MAX], directory[PATH_MAX], previous[PATH_MAX], scope[4 * PATH_MAX];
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
    int64_t size, time, offset, at, stamp; /* a stamp of 0 stands for now */
} Record;

/* What one descriptor has written in a segment. Its line in the log is overwritten, and not appended again. */
typedef struct {
    int64_t log, place, stamp; /* `log` counts the logs that this process has opened */
    uint32_t checksum;         /* of the line up to its numbers */
    int phase;
    off_t extent, appended;
    bool is_of_thread;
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

enum { NOT_NEEDED = -1 }; /* the `at` of a record whose change would not be undone, and so has no copy */

/* What this process has kept of a file in the current segment. To forget it only costs a second copy. */
typedef struct {
    dev_t device;
    ino_t inode;
    int64_t segment;
    off_t size;       /* bytes beyond it are new */
    off_t older_size; /* not 0: the file was there before the job, with this size */
    uint8_t *kept;    /* a bit for each block */
    bool is_new;
} File;

File *known(dev_t device, ino_t inode);
File *remember(const char *path, const struct stat *status, bool is_new);
File *file_of(const char *path, const struct stat *status);
bool keep_range(File *file, int fd, const char *path, off_t offset, size_t length, bool is_replaced);
bool keep_file(const char *path, const struct stat *status, bool is_unlinked);
void swap_for_empty(const char *path, struct stat *status);
int64_t fingerprint(int fd, const char *path, off_t size);
void close_unless_locked(int fd);
void close_readers(void);
void forget_files(void);
bool gives_room(int result);

/* ---- journal.c ---- */

/* An announced change of a name. Its records are withdrawn if the call fails. */
typedef struct {
    int records;
    bool is_opened, is_new, is_emptied, is_blind;
    char path[PATH_MAX];
} Change;

/* An announced write. */
typedef struct {
    int fd; /* -1: it is not counted */
    off_t offset;
    bool is_append;
} Write;

/* Those that return false have set errno, and the call must not be made (rule 2).
 * `is_blind`: the writes will not pass through this library, so all that they may cover is kept now. */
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

/* The next definition of a function that this library replaces. So other preloaded libraries see each call too. */
#define NEXT(name)                                      \
    ({                                                  \
        static __typeof__(name) *next;                  \
        next ? next : (next = dlsym(RTLD_NEXT, #name)); \
    })
#define BOTH(define, name) define(name) define(name##64)
