/* The log of this process: one file for each segment in which it changes anything. */
#include "journal.h"

#include <sys/syscall.h>

enum { SECTOR = 512, MOST_NOTES = 16 << 20, HIGH_DESCRIPTOR = 900, OUR_SIGNAL = 61 };
enum { TALLY_NUMBERS = 3 * 20 + 2 + 19, TALLY_END = TALLY_NUMBERS + 10 };

static struct {
    int fd;
    int64_t segment, phase, number;
    off_t end;
} current = {.fd = -1};
static char line[6 * PATH_MAX + 2 * SECTOR];

/* The ranks set their clocks forward to the fastest one at each boundary, and no clock is let go back. */
int64_t stamp_ns(void) {
    static int64_t last;
    int64_t now = now_ns() + settings->clock_ns;
    return last = now > last ? now : last + 1;
}

uint32_t adler32(uint32_t checksum, const char *from, const char *to) {
    uint32_t low = checksum & 0xFFFF, high = checksum >> 16;
    for (; from < to; from++) low = (low + (unsigned char)*from) % 65521, high = (high + low) % 65521;
    return high << 16 | low;
}

/* ---- files of the journal ---- */

char *in_journal(const char *name) {
    static char path[PATH_MAX + 128];
    snprintf(path, sizeof path, "%s/%s", settings->directory, name);
    return path;
}

void make_journal(void) {
    char *path = in_journal("");
    for (char *slash = path; (slash = strchr(slash + 1, '/')); *slash = '/') {
        *slash = 0;
        mkdir(path, ends_with(settings->directory, path) ? 0700 : 0777);
    }
}

int open_in_journal(const char *name, int flags) {
    flags |= O_WRONLY | O_CREAT | O_CLOEXEC | O_NOFOLLOW;
    int fd = open(in_journal(name), flags, 0600);
    /* A neighbour that ends may remove the empty parents of the journal just when we have made them. */
    for (int tries = 0; fd < 0 && errno == ENOENT && tries < 4; tries++)
        make_journal(), fd = open(in_journal(name), flags, 0600);
    return fd;
}

/* A program may close descriptors that it has not opened, and then gets their numbers again. So one that we keep has a
 * sign that costs no visit to a server: the signal for asynchronous I/O, which it never sends. */
int set_aside(int fd) { return fd >= 0 && !fcntl(fd, F_SETSIG, OUR_SIGNAL) ? fd : -1; }

bool is_set_aside(int fd) { return fd >= 0 && fcntl(fd, F_GETSIG) == OUR_SIGNAL; }

void close_log(void) {
    if (is_set_aside(current.fd)) close(current.fd);
    current.fd = -1;
}

static bool is_open(void) {
    return current.segment == settings->segment && current.phase == settings->phase && is_set_aside(current.fd);
}

static bool open_log(void) {
    char name[96];
    if (is_open()) return true;
    close_log();
    snprintf(name, sizeof name, "%ld.%lx.%lx.log", (long)settings->segment, (long)settings->rank_process,
             (long)process);
    int fd = open_in_journal(name, 0);
    if (fd < 0) return false;
    /* Out of the way of a shell's redirections, and of the numbers that the program would get without us. */
    int high = fcntl(fd, F_DUPFD_CLOEXEC, HIGH_DESCRIPTOR);
    if (high >= 0) close(fd), fd = high;
    current.fd = set_aside(fd), current.end = lseek(fd, 0, SEEK_END);
    current.segment = settings->segment, current.phase = settings->phase, current.number++;
    return current.fd >= 0;
}

/* ---- lines ---- */

static int phase_of_thread(void) {
    if (thread_phase == COMMIT) return COMMIT;
    if (settings->phase == NOTES || settings->phase == START) return START;
    return is_child ? CHILD : settings->phase;
}

static const char *relative(const char *path) {
    const char *rest = *path == '/' ? below(path, settings->root) : NULL;
    return rest ? rest : path;
}

static char *escape(char *to, const char *path) {
    for (const unsigned char *from = (const void *)relative(path); *from; from++)
        if (*from <= ' ' || *from == '%' || *from == ';') to += sprintf(to, "%%%02X", *from);
        else *to++ = *from;
    *to++ = ' ';
    return to;
}

/* Begin a line, and return where its numbers go. */
static char *begin_line(char *to, const char *kind, const char *path, const char *other) {
    to += sprintf(to, "\n%s %c %lx ", kind, phase_of_thread(), (long)process);
    return escape(escape(to, path), other ? other : "");
}

/* Leave a sign that a change is not in the log. A short link needs no block, and a rename no inode either. */
static void note_failure(const char *path) {
    char name[64], born[PATH_MAX + 128];
    int error = errno;
    const char *shown = relative(path);
    if (settings->phase == START && settings->is_relaunch) return; /* the call is refused, or it destroys nothing */
    settings->failures++;
    snprintf(name, sizeof name, "%ld.%x.unrecorded", (long)settings->segment, adler32(1, shown, strchr(shown, 0)));
    if (!*shown || (symlink(shown, in_journal(name)) && errno != EEXIST)) {
        snprintf(name, sizeof name, "%ld.0.unrecorded", (long)settings->segment);
        strcpy(born, in_journal("born"));
        if (rename(born, in_journal(name)) && errno == ENOENT) close(open_in_journal(name, 0));
    }
    errno = error;
}

/* Before the first launch of a job there is nothing to go back to. Then `directory` names a file in memory. */
static bool append_note(ssize_t length) {
    int fd = open(settings->directory, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (fd < 0) return false;
    if (lseek(fd, 0, SEEK_END) > MOST_NOTES) settings->phase = OFF;
    bool is_written = write(fd, line, length) == length;
    return !close(fd) && is_written;
}

static bool write_at_end(const char *text, ssize_t length) {
    ssize_t written = pwrite(current.fd, text, length, current.end);
    if (written > 0) current.end += written;
    if (written >= 0 && written < length) errno = ENOSPC;
    return written == length;
}

bool record(Record one) {
    char *end = begin_line(line, one.kind, one.path, one.other);
    long stamp = one.stamp ? one.stamp : stamp_ns();
    end += sprintf(end, "%ld %ld %ld %ld %ld", (long)one.size, (long)one.time, (long)one.offset, (long)one.at, stamp);
    end += sprintf(end, " %08x;", adler32(1, line + 1, end));
    if (settings->phase == NOTES) return append_note(end - line);
    /* NFS sends a file to its server when any of its descriptors is closed. */
    bool is_written = open_log() && write_at_end(line, end - line) && (!close(dup(current.fd)) || errno == EBADF);
    if (!is_written) note_failure(one.path);
    if (!is_written && one.other && *one.other == '/') note_failure(one.other); /* the old name */
    return is_written;
}

/* ---- tallies ---- */

bool is_current(const Tally *tally) {
    return tally->log == current.number && tally->phase == phase_of_thread() && is_open();
}

static char *end_tally(char *to, const Tally *tally, off_t extent, off_t appended, int64_t time) {
    sprintf(to, "%019ld %019ld %019ld %d %019ld", (long)extent, (long)time, (long)appended, tally->is_of_thread,
            (long)tally->stamp);
    sprintf(to + TALLY_NUMBERS, " %08x;", adler32(tally->checksum, to, to + TALLY_NUMBERS));
    return to + TALLY_END;
}

static bool is_other_thread(void) {
    static __thread int64_t asked_in;
    static __thread bool answer;
    if (asked_in != process) asked_in = process, answer = syscall(SYS_gettid) != getpid();
    return answer;
}

void begin_tally(Tally *tally, const char *path, off_t extent, off_t appended, int64_t time) {
    *tally = (Tally){.log = -1, .stamp = stamp_ns(), .phase = phase_of_thread(), .is_of_thread = is_other_thread()};
    if (!open_log()) return note_failure(path);
    char *first = line + SECTOR, *numbers = begin_line(first, "wrote", path, NULL);
    tally->checksum = adler32(1, first + 1, numbers);
    char *end = end_tally(numbers, tally, extent, appended, time);
    /* A kill can tear a write between two pages, and a lost host between two sectors. Empty lines keep it within one.
     */
    off_t room = SECTOR - (current.end + (numbers - first)) % SECTOR;
    if (room < TALLY_END) first = memset(first - room, '\n', room);
    tally->place = current.end + (numbers - first);
    if (write_at_end(first, end - first)) tally->log = current.number;
    else note_failure(path);
}

void update_tally(Tally *tally, off_t extent, off_t appended, int64_t time) {
    char numbers[TALLY_END + 64];
    tally->is_of_thread |= is_other_thread();
    end_tally(numbers, tally, extent, appended, time);
    if (pwrite(current.fd, numbers, TALLY_END, tally->place) != TALLY_END) tally->log = -1;
}
