/* The journal's per-process state: the settings, which are shared with Python and with child processes, and the lock
 * that serializes all of the journal's work. journal.h defines the terms. */
#include "journal.h"

#include <pthread.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

/* Wheels are built against kernel headers that predate this system call. */
#if !defined SYS_memfd_create && defined __x86_64__
#define SYS_memfd_create 319
#elif !defined SYS_memfd_create && defined __aarch64__
#define SYS_memfd_create 279
#endif

Settings *settings;
int64_t process;
bool is_child;
__thread int thread_phase;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static __thread int is_inside, program_errno, cancel_state;
static pid_t pid;

int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

bool is_on(void) { return settings && settings->phase != OFF && !is_inside && thread_phase != PAUSED; }

/* Return true if the current call must not touch the journal's state: the library is not attached, or the call comes
 * from the journal itself, or from a child of vfork. Such a child shares our memory, and would corrupt our tables. */
bool is_own_call(void) { return !settings || is_inside || getpid() != pid; }

static void take_lock(void) {
    is_inside = true, program_errno = errno;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state); /* a cancelled thread would keep the lock */
    pthread_mutex_lock(&lock);
}

/* Take the lock and return true, unless this call is not to be recorded. Until leave(), this thread's calls of libc
 * pass straight through our wrappers, so the journal does not record its own I/O. */
bool enter(void) {
    if (!is_on() || getpid() != pid) return false;
    take_lock();
    return true;
}

void leave(void) {
    pthread_mutex_unlock(&lock);
    pthread_setcancelstate(cancel_state, NULL);
    is_inside = false, errno = program_errno;
}

static void begin_process(void) {
    pthread_mutex_init(&lock, NULL);
    /* `process` is a unique id. Its high bits are the start time, so ids also show which process began first. */
    pid = getpid(), process = now_ns() ^ pid;
    take_lock();
    forget_descriptors(), close_log();
    leave();
}

static void begin_child(void) { is_child = true, begin_process(); }

/* Map the settings from the file `path`, and use them from now on. Return false unless the file begins with `token`,
 * which proves that it is the right file. */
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

/* When the library is loaded into a child process, attach to the parent's settings, which an environment variable
 * names. `taskgraph check` preloads a second copy of this library, outer.so, with a variable of its own. That copy
 * records everything that the job and the first copy do, so that the check can undo it afterwards. */
__attribute__((constructor)) static void attach_to_parent(void) {
    Dl_info own;
    int error = errno;
    bool is_outer = dladdr(&lock, &own) && ends_with(own.dli_fname, "/outer.so");
    char *path, *variable = getenv(is_outer ? "TG_OUTER_JOURNAL" : "TG_JOURNAL");
    int64_t token = variable ? strtoll(variable, &path, 10) : 0;
    if (token && (is_child = tg_journal_attach(path, token))) after_redirect(1), after_redirect(2);
    errno = error;
}

/* Create an in-memory file. Python has os.memfd_create only if it was built against a recent glibc, which conda's
 * Python is not. The flag 1 is MFD_CLOEXEC. */
int tg_journal_make_memory(void) { return syscall(SYS_memfd_create, "taskgraph-journal", 1); }

int tg_journal_set_thread_phase(int phase) {
    int old = thread_phase;
    thread_phase = phase;
    return old;
}

int64_t tg_journal_process(void) { return process; }

/* Drop all cached knowledge of descriptors and files, because a rollback has replaced files or the settings changed. */
void tg_journal_forget(void) {
    take_lock();
    forget_descriptors(), forget_files(), close_log();
    leave();
}

/* Close the descriptors that the journal used in the last segment, so that old logs can be deleted. NFS cannot remove
 * an open file, and no file system frees the space of a deleted file while it is open. */
void tg_journal_end_segment(void) {
    take_lock();
    close_log(), close_readers();
    leave();
}
