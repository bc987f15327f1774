/* A FUSE file system with the least that Lustre, GPFS and BeeGFS promise between them.
 *
 *     parallel_fs BACKING LOG DELAY_US local|missing symbolic|refused MOUNT...
 *
 * Each MOUNT shows the directory BACKING as one host sees it. The kernel keeps the locks of each mount apart, so they
 * are local to a host, unless they are missing altogether. Times are whole seconds, link() makes a symbolic link or
 * fails, and a directory refuses fsync(). The file system ends when its standard input does.
 *
 * A metadata call is one that looks a name up, lists a directory, or changes a name or an attribute. These are served
 * one at a time, take DELAY_US longer, and each adds a line to LOG. Walking through a directory is free, since real
 * clients cache that. Here they cache nothing, so that all hosts agree at all times.
 */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 31
#include <dirent.h>
#include <errno.h>
#include <fuse_lowlevel.h>
#include <limits.h>
#include <pthread.h>
#include <search.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

typedef struct {
    ino_t inode;
    int fd;           /* opened with O_PATH, so it follows the file through renames and removal */
    uint64_t lookups; /* how many references the kernel holds, over all mounts */
    char proc[32];    /* the name of `fd` in /proc, for the calls that take no such descriptor */
} Node;

static Node root;
static void *nodes;
static pthread_mutex_t nodes_lock = PTHREAD_MUTEX_INITIALIZER, server = PTHREAD_MUTEX_INITIALIZER;
static size_t backing_length;
static int log_fd, delay_us;
static bool links_are_symbolic;

static Node *node_of(fuse_ino_t id) { return id == FUSE_ROOT_ID ? &root : (Node *)id; }

static int by_inode(const void *a, const void *b) {
    ino_t first = ((const Node *)a)->inode, second = ((const Node *)b)->inode;
    return (first > second) - (first < second);
}

static void hold(Node *node, int fd, ino_t inode) {
    *node = (Node){inode, fd};
    snprintf(node->proc, sizeof node->proc, "/proc/self/fd/%d", fd);
}

/* Return the path of a node below the root, which is empty or begins with a slash. */
static const char *path_of(fuse_ino_t id, char buffer[PATH_MAX]) {
    memset(buffer, 0, PATH_MAX);
    return readlink(node_of(id)->proc, buffer, PATH_MAX - 1) < 0 ? "" : buffer + backing_length;
}

static int process_of(int thread) {
    char line[256];
    snprintf(line, sizeof line, "/proc/%d/status", thread);
    int process = thread;
    FILE *status = fopen(line, "r");
    while (status && fgets(line, sizeof line, status) && sscanf(line, "Tgid: %d", &process) != 1) continue;
    if (status) fclose(status);
    return process;
}

/* Wait for the metadata server, and record the call. */
static void serve(fuse_req_t request, const char *call, fuse_ino_t id, const char *name) {
    char path[PATH_MAX];
    int process = process_of(fuse_req_ctx(request)->pid);
    pthread_mutex_lock(&server);
    if (delay_us) usleep(delay_us);
    dprintf(log_fd, "%s %d %s%s%s\n", call, process, path_of(id, path), *name ? "/" : "", name);
    pthread_mutex_unlock(&server);
}

static int status_of(int fd, struct stat *status) {
    int failed = fstatat(fd, "", status, AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW);
    status->st_atim.tv_nsec = status->st_mtim.tv_nsec = status->st_ctim.tv_nsec = 0;
    return failed;
}

/* Describe the file of a descriptor to the kernel, which gets a reference. This takes the descriptor over. */
static int enter(int fd, struct fuse_entry_param *entry) {
    *entry = (struct fuse_entry_param){0};
    if (fd < 0 || status_of(fd, &entry->attr)) return -1;
    Node *new = malloc(sizeof(Node));
    hold(new, fd, entry->attr.st_ino);
    pthread_mutex_lock(&nodes_lock);
    Node *node = *(Node **)tsearch(new, &nodes, by_inode);
    node->lookups++;
    pthread_mutex_unlock(&nodes_lock);
    if (node != new) close(fd), free(new);
    entry->ino = (fuse_ino_t)node;
    return 0;
}

static int open_name(fuse_ino_t parent, const char *name) {
    return openat(node_of(parent)->fd, name, O_PATH | O_NOFOLLOW);
}

static void reply_status(fuse_req_t request, int failed) { fuse_reply_err(request, failed ? errno : 0); }

static void reply_entry(fuse_req_t request, int fd) {
    struct fuse_entry_param entry;
    enter(fd, &entry) ? fuse_reply_err(request, errno) : fuse_reply_entry(request, &entry);
}

/* ---- names ---- */

static void on_lookup(fuse_req_t request, fuse_ino_t parent, const char *name) {
    struct stat status;
    if (fstatat(node_of(parent)->fd, name, &status, AT_SYMLINK_NOFOLLOW) || !S_ISDIR(status.st_mode))
        serve(request, "lookup", parent, name);
    reply_entry(request, open_name(parent, name));
}

static void on_forget(fuse_req_t request, fuse_ino_t id, uint64_t lookups) {
    Node *node = node_of(id);
    pthread_mutex_lock(&nodes_lock);
    if (node != &root && !(node->lookups -= lookups)) tdelete(node, &nodes, by_inode), close(node->fd), free(node);
    pthread_mutex_unlock(&nodes_lock);
    fuse_reply_none(request);
}

static void on_mkdir(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode) {
    serve(request, "mkdir", parent, name);
    reply_entry(request, mkdirat(node_of(parent)->fd, name, mode) ? -1 : open_name(parent, name));
}

static void on_mknod(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode, dev_t device) {
    serve(request, "create", parent, name);
    reply_entry(request, mknodat(node_of(parent)->fd, name, mode, device) ? -1 : open_name(parent, name));
}

static void on_symlink(fuse_req_t request, const char *target, fuse_ino_t parent, const char *name) {
    serve(request, "create", parent, name);
    reply_entry(request, symlinkat(target, node_of(parent)->fd, name) ? -1 : open_name(parent, name));
}

/* The kernel insists on the linked file as the answer. It learns the truth at its next lookup. */
static void on_link(fuse_req_t request, fuse_ino_t id, fuse_ino_t parent, const char *name) {
    char path[PATH_MAX], target[2 * PATH_MAX];
    serve(request, "link", parent, name);
    snprintf(target, sizeof target, "%s%s", (char *)fuse_req_userdata(request), path_of(id, path));
    if (!links_are_symbolic) fuse_reply_err(request, EPERM);
    else reply_entry(request, symlinkat(target, node_of(parent)->fd, name) ? -1 : dup(node_of(id)->fd));
}

static void on_unlink(fuse_req_t request, fuse_ino_t parent, const char *name) {
    serve(request, "unlink", parent, name);
    reply_status(request, unlinkat(node_of(parent)->fd, name, 0));
}

static void on_rmdir(fuse_req_t request, fuse_ino_t parent, const char *name) {
    serve(request, "rmdir", parent, name);
    reply_status(request, unlinkat(node_of(parent)->fd, name, AT_REMOVEDIR));
}

static void on_rename(fuse_req_t request, fuse_ino_t from, const char *old, fuse_ino_t to, const char *new,
                      unsigned flags) {
    serve(request, "rename", to, new);
    if (flags) fuse_reply_err(request, EINVAL); /* Lustre has neither RENAME_NOREPLACE nor RENAME_EXCHANGE */
    else reply_status(request, renameat(node_of(from)->fd, old, node_of(to)->fd, new));
}

static void on_readlink(fuse_req_t request, fuse_ino_t id) {
    char target[PATH_MAX] = {0};
    bool failed = readlinkat(node_of(id)->fd, "", target, sizeof target - 1) < 0;
    failed ? fuse_reply_err(request, errno) : fuse_reply_readlink(request, target);
}

/* ---- attributes ---- */

static void on_getattr(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file) {
    struct stat status;
    status_of(node_of(id)->fd, &status) ? fuse_reply_err(request, errno) : fuse_reply_attr(request, &status, 0);
}

static struct timespec new_time(struct timespec given, int wanted, int is_given, int is_now) {
    if (wanted & is_now) return (struct timespec){0, UTIME_NOW};
    return wanted & is_given ? given : (struct timespec){0, UTIME_OMIT};
}

static void on_setattr(fuse_req_t request, fuse_ino_t id, struct stat *new, int wanted, struct fuse_file_info *file) {
    Node *node = node_of(id);
    uid_t user = wanted & FUSE_SET_ATTR_UID ? new->st_uid : (uid_t)-1;
    gid_t group = wanted & FUSE_SET_ATTR_GID ? new->st_gid : (gid_t)-1;
    struct timespec times[] = {new_time(new->st_atim, wanted, FUSE_SET_ATTR_ATIME, FUSE_SET_ATTR_ATIME_NOW),
                               new_time(new->st_mtim, wanted, FUSE_SET_ATTR_MTIME, FUSE_SET_ATTR_MTIME_NOW)};
    serve(request, "setattr", id, "");
    int failed = wanted & FUSE_SET_ATTR_MODE ? chmod(node->proc, new->st_mode) : 0;
    if (wanted & (FUSE_SET_ATTR_UID | FUSE_SET_ATTR_GID)) failed |= fchownat(node->fd, "", user, group, AT_EMPTY_PATH);
    if (wanted & FUSE_SET_ATTR_SIZE) failed |= truncate(node->proc, new->st_size);
    failed |= utimensat(AT_FDCWD, node->proc, times, 0);
    failed ? (void)fuse_reply_err(request, errno) : on_getattr(request, id, file);
}

static void on_statfs(fuse_req_t request, fuse_ino_t id) {
    struct statvfs status;
    fstatvfs(root.fd, &status) ? fuse_reply_err(request, errno) : fuse_reply_statfs(request, &status);
}

/* ---- files ---- */

static void on_open(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file) {
    int fd = file->fh = open(node_of(id)->proc, file->flags & ~(O_NOFOLLOW | O_DIRECT));
    fd < 0 ? fuse_reply_err(request, errno) : fuse_reply_open(request, file);
}

static void on_create(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode,
                      struct fuse_file_info *file) {
    struct fuse_entry_param entry;
    serve(request, "create", parent, name);
    int fd = file->fh = openat(node_of(parent)->fd, name, (file->flags | O_CREAT) & ~O_DIRECT, mode);
    fd < 0 || enter(dup(fd), &entry) ? fuse_reply_err(request, errno) : fuse_reply_create(request, &entry, file);
}

static void on_read(fuse_req_t request, fuse_ino_t id, size_t size, off_t at, struct fuse_file_info *file) {
    char *data = malloc(size);
    ssize_t count = pread(file->fh, data, size, at);
    count < 0 ? fuse_reply_err(request, errno) : fuse_reply_buf(request, data, count);
    free(data);
}

static void on_write(fuse_req_t request, fuse_ino_t id, const char *data, size_t size, off_t at,
                     struct fuse_file_info *file) {
    ssize_t count = pwrite(file->fh, data, size, at);
    count < 0 ? fuse_reply_err(request, errno) : fuse_reply_write(request, count);
}

static void on_release(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file) {
    reply_status(request, close(file->fh));
}

/* Lustre answers like this if it is mounted with noflock. */
static void on_getlk(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file, struct flock *lock) {
    fuse_reply_err(request, ENOSYS);
}

static void on_setlk(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file, struct flock *lock, int waits) {
    fuse_reply_err(request, ENOSYS);
}

static void on_flock(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file, int kind) {
    fuse_reply_err(request, ENOSYS);
}

/* ---- directories ---- */

static void on_opendir(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file) {
    serve(request, "opendir", id, "");
    file->fh = (uint64_t)opendir(node_of(id)->proc);
    file->fh ? fuse_reply_open(request, file) : fuse_reply_err(request, errno);
}

static void on_readdir(fuse_req_t request, fuse_ino_t id, size_t size, off_t at, struct fuse_file_info *file) {
    DIR *directory = (DIR *)file->fh;
    char *reply = malloc(size);
    size_t used = 0;
    if (!at) serve(request, "list", id, "");
    seekdir(directory, at);
    for (struct dirent *entry; (entry = readdir(directory));) {
        struct stat status = {.st_ino = entry->d_ino, .st_mode = DTTOIF(entry->d_type)};
        size_t needed = fuse_add_direntry(request, reply + used, size - used, entry->d_name, &status, entry->d_off);
        if (needed > size - used) break;
        used += needed;
    }
    fuse_reply_buf(request, reply, used);
    free(reply);
}

static void on_releasedir(fuse_req_t request, fuse_ino_t id, struct fuse_file_info *file) {
    reply_status(request, closedir((DIR *)file->fh));
}

static void on_fsyncdir(fuse_req_t request, fuse_ino_t id, int only_data, struct fuse_file_info *file) {
    fuse_reply_err(request, EINVAL);
}

static void *run(void *session) { return fuse_session_loop_mt(session, 0), NULL; }

int main(int count, char **words) {
    struct fuse_lowlevel_ops operations = {
        .lookup = on_lookup, .forget = on_forget, .mkdir = on_mkdir, .mknod = on_mknod, .symlink = on_symlink,
        .link = on_link, .unlink = on_unlink, .rmdir = on_rmdir, .rename = on_rename, .readlink = on_readlink,
        .getattr = on_getattr, .setattr = on_setattr, .statfs = on_statfs,
        .open = on_open, .create = on_create, .read = on_read, .write = on_write, .release = on_release,
        .opendir = on_opendir, .readdir = on_readdir, .releasedir = on_releasedir, .fsyncdir = on_fsyncdir,
    };
    if (!strcmp(words[4], "missing"))
        operations.getlk = on_getlk, operations.setlk = on_setlk, operations.flock = on_flock;
    links_are_symbolic = !strcmp(words[5], "symbolic");
    backing_length = strlen(words[1]), delay_us = atoi(words[3]);
    log_fd = open(words[2], O_WRONLY | O_CREAT | O_APPEND, 0644);
    hold(&root, open(words[1], O_PATH), 0);
    signal(SIGPIPE, SIG_IGN); /* libfuse may complain while we unmount, when nobody reads our output any more */
    umask(0); /* the kernel has applied the caller's */

    struct rlimit files; /* each file that the kernel remembers takes a descriptor */
    getrlimit(RLIMIT_NOFILE, &files), files.rlim_cur = files.rlim_max, setrlimit(RLIMIT_NOFILE, &files);

    struct fuse_session *sessions[count];
    int mounted = 6;
    for (pthread_t thread; mounted < count; mounted++) {
        struct fuse_args options = FUSE_ARGS_INIT(1, words);
        sessions[mounted] = fuse_session_new(&options, &operations, sizeof operations, words[mounted]);
        if (fuse_session_mount(sessions[mounted], words[mounted])) break;
        pthread_create(&thread, NULL, run, sessions[mounted]);
    }
    if (mounted == count) {
        dprintf(STDOUT_FILENO, "mounted\n");
        while (getchar() != EOF) {}
    }
    while (--mounted >= 6) fuse_session_unmount(sessions[mounted]);
    _exit(0);
}
