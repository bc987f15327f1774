/* Resolve names and descriptors to absolute paths, and decide whether changes to a path are recorded. */
#include "journal.h"

#include <dirent.h>
#include <sys/vfs.h>

/* Return the part of `path` below `directory`: "" for the directory itself, and NULL if the path lies outside it. */
const char *below(const char *path, const char *directory) {
    size_t length = strlen(directory);
    if (length == 1) return path + 1;
    if (strncmp(path, directory, length)) return NULL;
    return path[length] == '/' ? path + length + 1 : path[length] ? NULL : path + length;
}

bool ends_with(const char *path, const char *end) {
    size_t length = strlen(path), tail = strlen(end);
    return length >= tail && !strcmp(path + length - tail, end);
}

/* Classify a path by the first matching rule in `settings->scope`. A rule is one character followed by a path.
 * loops/outputs/scope.py builds the rules, and explains the characters. */
Scope scope_of(const char *path) {
    if (strstr(path, "/__pycache__") || ends_with(path, "-shm") || ends_with(path, " (deleted)")) return UNFOLLOWED;
    for (const char *rule = settings->scope; *rule; rule += strlen(rule) + 1) {
        size_t length = strlen(rule + 1);
        if (*rule == '.' && !strncmp(path, rule + 1, length) && strchr(path + length, '/')) return CACHE;
        const char *rest = *rule == '.' ? NULL : below(path, rule + 1);
        if (!rest) continue;
        if (*rule == '-') return UNFOLLOWED;
        if (*rule == '!') return NAMED;
        bool is_cache = *rule == '?' || strstr(rest - 1, "/.cache/");
        return is_cache ? CACHE : *rule == '*' ? NAMED : FOLLOWED;
    }
    return UNFOLLOWED;
}

bool is_followed(const char *path) { return scope_of(path) >= FOLLOWED; }

int tg_journal_is_followed(const char *path) { return is_followed(path); }

bool path_of(int fd, char *path) {
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    path[length > 0 ? length : 0] = 0;
    return *path == '/';
}

bool real_path(int directory, const char *name, char *path) {
    int fd = openat(directory, name, O_PATH | O_CLOEXEC); /* closing such a descriptor releases no lock */
    bool is_found = fd >= 0 && path_of(fd, path);
    if (fd >= 0) close(fd);
    return is_found;
}

/* Find the absolute path of `name`, which need not exist. Symbolic links are resolved, except in the last component. */
bool place_of(int directory, const char *name, char *path) {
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

/* Return false if `path` does not exist or is an empty directory, and true otherwise. */
bool has_entries(const char *path) {
    int count = 0;
    DIR *directory = opendir(path);
    if (!directory) return errno != ENOENT;
    while (count < 3 && readdir(directory)) count++;
    closedir(directory);
    return count == 3; /* the first two are . and .. */
}

/* Return whether a file is a regular file, and is not where the rank's standard output or standard error goes. */
bool is_ordinary(const struct stat *status) {
    struct stat standard;
    for (int fd = 1; fd <= 2 && !is_child; fd++)
        if (!fstat(fd, &standard) && standard.st_ino == status->st_ino && standard.st_dev == status->st_dev)
            return false;
    return S_ISREG(status->st_mode);
}

/* Return the most by which a file's timestamps may differ from our clock. That is 0 on local file systems, where this
 * kernel sets them. Any other file system is assumed to have a server with its own clock. */
int64_t lag_ns(const char *path, dev_t device) {
    enum { EXT = 0xEF53, XFS = 0x58465342, TMPFS = 0x01021994, OVERLAY = 0x794C7630, ZFS = 0x2FC12FC1 };
    static const uint32_t local[] = {EXT, XFS, TMPFS, OVERLAY, ZFS, 0x9123683E /* btrfs */};
    static dev_t last_device;
    static int64_t last_lag = SERVER_LAG_NS;
    struct statfs system;
    if (device == last_device) return last_lag;
    if (statfs(path, &system)) return SERVER_LAG_NS;
    last_device = device, last_lag = SERVER_LAG_NS;
    for (size_t at = 0; at < sizeof local / sizeof *local; at++)
        if ((uint32_t)system.f_type == local[at]) last_lag = 0;
    return last_lag;
}
