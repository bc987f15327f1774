/* What the replacements of libc's functions tell journal.c. Python calls those named tg_journal_*, through ctypes. */
#pragma once
#undef _FORTIFY_SOURCE /* its inline functions have the names that interpose.c defines */
#undef _FILE_OFFSET_BITS
#define _GNU_SOURCE 1
#include <dlfcn.h>
#include <limits.h>
#include <stdbool.h>
#include <sys/types.h>

#define INTERNAL __attribute__((visibility("hidden")))
#define DESCRIPTORS (1 << 16) /* higher ones are seen only when they are opened */
#define AT_POSITION ((off_t) - 1)
#define TO_THE_END ((size_t)LONG_MAX / 2)

/* An announced change of a name. Its records are withdrawn if the call fails. */
typedef struct {
    int records;
    bool is_opened, is_new;
    char path[PATH_MAX];
} Change;

/* `is_blind`: the writes will not pass through this library, so all that they may cover is kept now. */
INTERNAL void before_open(Change *change, int directory, const char *path, int flags, bool is_blind);
INTERNAL void after_open(const Change *change, int fd);
INTERNAL void before_make(Change *change, int directory, const char *path, bool is_directory);
INTERNAL void before_remove(Change *change, int directory, const char *path);
INTERNAL void before_rename(Change *change, int from_directory, const char *from, int to_directory, const char *to);
INTERNAL int after_change(const Change *change, int result);

INTERNAL void after_temporary(int fd);
INTERNAL void before_write(int fd, off_t offset, size_t length);
INTERNAL void before_truncate(int fd, off_t length);
INTERNAL void before_map(int fd, off_t offset, size_t length);
INTERNAL void before_close(Change *change, int fd);
INTERNAL void after_close(const Change *change);
INTERNAL bool is_being_written(int fd);

/* The next definition of a function that this library replaces. So other preloaded libraries see each call too. */
#define NEXT(name)                                      \
    ({                                                  \
        static __typeof__(name) *next;                  \
        next ? next : (next = dlsym(RTLD_NEXT, #name)); \
    })
#define BOTH(define, name) define(name) define(name##64)
