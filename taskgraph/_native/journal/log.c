/* Write the records of this process to its log. There is one log file for each segment in which the process changes
 * anything. journal.h defines the terms. */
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

/* Return a timestamp for a record, larger than all earlier ones of this process. Timestamps of different hosts can be
 * compared because, at each boundary, the ranks adjust `clock_ns` to catch up with the clock that is furthest ahead. */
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

/* Return the path of a file in the journal's directory. The next call overwrites the result. */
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
    /* Another job that is ending may remove the journal's empty parent directories just after we create them. */
    for (int tries = 0; fd < 0 && errno == ENOENT && tries < 4; tries++)
        make_journal(), fd = open(in_journal(name), flags, 0600);
    return fd;
}

/* Tag a descriptor as the journal's own. A program may close descriptors that it did not open, and their numbers are
 * then reused, so we check the tag before we use a descriptor again. The tag is the signal number set with F_SETSIG.
 * That signal is never sent, since we do not enable O_ASYNC, and reading it back needs no round trip to a file
 * server. */
int set_aside(int fd) { return fd >= 0 && !fcntl(fd, F_SETSIG, OUR_SIGNAL) ? fd : -1; }

bool is_set_aside(int fd) { return fd >= 0 && fcntl(fd, F_GETSIG) == OUR_SIGNAL; }

void close_log(void) {
    if (is_set_aside(current.fd)) close(current.fd);
    current.fd = -1;
}

static bool is_open(void) {
    return current.segment == settings->segment && current.phase == settings->phase && is_set_aside(current.fd);
}

/* Tell the rank of a log, so that it need not list a directory that holds the logs of all ranks. */
static void announce_log(void) {
    int64_t index = __atomic_fetch_add(&settings->log_count, 1, __ATOMIC_RELAXED);
    OpenedLog *slot = &settings->opened_logs[index % OPENED_LOGS];
    slot->segment = current.segment, slot->process = process;
    __atomic_store_n(&slot->number, index + 1, __ATOMIC_RELEASE);
}

static bool open_log(void) {
    char name[96];
    if (is_open()) return true;
    close_log();
    int64_t segment = settings->segment; /* the rank may begin the next one while a child is here */
    snprintf(name, sizeof name, "%ld.%lx.%lx.log", (long)segment, (long)settings->rank_process, (long)process);
    int fd = open_in_journal(name, 0);
    if (fd < 0) return false;
    /* Move the descriptor to a high number. There a shell's redirections do not replace it, and the program gets the
     * same descriptor numbers as it would without the journal. */
    int high = fcntl(fd, F_DUPFD_CLOEXEC, HIGH_DESCRIPTOR);
    if (high >= 0) close(fd), fd = high;
    current.fd = set_aside(fd), current.end = lseek(fd, 0, SEEK_END);
    current.segment = segment, current.phase = settings->phase, current.number++;
    announce_log();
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

/* Write the text fields of a log line to `to`. Return the position at which its numbers follow. */
static char *begin_line(char *to, const char *kind, const char *path, const char *other) {
    to += sprintf(to, "\n%s %c %lx ", kind, phase_of_thread(), (long)process);
    return escape(escape(to, path), other ? other : "");
}

/* Leave a marker file which shows that a change to `path` is missing from the log. The disk is probably full, so the
 * marker is a symbolic link: a short one needs no data block. If that fails too, rename the journal's existing file
 * "born", which needs no new inode either. That marker cannot name a path, and so applies to all files. */
static void note_failure(const char *path) {
    char name[64], born[PATH_MAX + 128];
    int error = errno;
    const char *shown = relative(path);
    /* In the setup code of a relaunch, an unrecorded call is either refused (rule 2) or destroys nothing. */
    if (settings->phase == START && settings->is_relaunch) return;
    settings->failures++;
    snprintf(name, sizeof name, "%ld.%x.unrecorded", (long)settings->segment, adler32(1, shown, strchr(shown, 0)));
    if (!*shown || (symlink(shown, in_journal(name)) && errno != EEXIST)) {
        snprintf(name, sizeof name, "%ld.0.unrecorded", (long)settings->segment);
        strcpy(born, in_journal("born"));
        if (rename(born, in_journal(name)) && errno == ENOENT) close(open_in_journal(name, 0));
    }
    errno = error;
}

/* Append the current line in the NOTES phase. The first launch of a job has nothing to roll back to, so its setup code
 * needs no log on disk, and `settings->directory` names an in-memory file instead. */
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
    /* Closing a duplicate descriptor flushes the log to an NFS server, which happens at every close. */
    bool is_written = open_log() && write_at_end(line, end - line) && (!close(dup(current.fd)) || errno == EBADF);
    if (!is_written) note_failure(one.path);
    if (!is_written && one.other && *one.other == '/') note_failure(one.other); /* the old name */
    return is_written;
}

/* ---- tallies ---- */

/* Return whether a tally's line is in the log that is open now, and belongs to the thread's current phase. */
bool is_current(const Tally *tally) {
    return tally->log == current.number && tally->phase == phase_of_thread() && is_open();
}

/* Write the numbers and the checksum of a tally to `to`. They have a fixed width, so they can be updated in place. */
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
    /* An update of the numbers must be atomic. A kill can interrupt a write at a page boundary, and a host crash at a
     * sector boundary. So pad the log with empty lines if the numbers would otherwise straddle two sectors. */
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
