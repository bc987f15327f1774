/* Wrappers for C's FILE streams and for C++'s std::filebuf.
 *
 * A FILE stream writes from within libc, so our wrapper of write() never sees its writes. We therefore assume that a
 * stream only appends, until it seeks. At a seek, we copy everything from the new position to the end of the file. (A
 * stream that starts within existing content, as with "r+", gets that copy when it is opened.) */
#include "journal.h"

enum { FILEBUF_WORDS = 24 };

/* The FILE stream of each descriptor. A std::filebuf also opens a FILE, but adds its own buffer, which fflush does not
 * flush. So we remember the filebuf and its sync() method as well. */
static struct {
    FILE *stream;
    void **filebuf, *vtable;
    int (*sync)(void *);
} streams[DESCRIPTORS];
static __thread int last_opened;

static int flags_of(const char *mode) {
    int flags = (strchr(mode, '+') ? O_RDWR : *mode == 'r' ? O_RDONLY : O_WRONLY) | (strchr(mode, 'x') ? O_EXCL : 0);
    return flags | (*mode == 'w' ? O_CREAT | O_TRUNC : *mode == 'a' ? O_CREAT | O_APPEND : 0);
}

static int descriptor_of(FILE *stream) {
    int error = errno, fd = stream ? fileno(stream) : -1;
    return errno = error, fd;
}

static FILE *note(int fd, FILE *stream) {
    if (fd >= 0 && fd < DESCRIPTORS) streams[last_opened = fd].stream = stream, streams[fd].filebuf = NULL;
    return stream;
}

bool has_stream(int fd) { return streams[fd].stream; }

/* After a seek, copy all that the stream might overwrite from its new position. */
static void may_write_from_here(FILE *stream) {
    int error = errno, fd = descriptor_of(stream);
    if (is_being_written(fd)) before_blind_write(fd, ftello(stream), TO_THE_END);
    errno = error;
}

#define OPENING(call)                                                             \
    Change change;                                                                \
    bool goes_ahead = before_open(&change, AT_FDCWD, path, flags_of(mode), true); \
    FILE *stream = goes_ahead ? call : NULL;                                      \
    after_open(&change, descriptor_of(stream));                                   \
    return note(descriptor_of(stream), stream);
#define SEEKING(call)  \
    int result = call; \
    return may_write_from_here(stream), result;

#define FOPEN(name) \
    FILE *name(const char *path, const char *mode) { OPENING(NEXT(name)(path, mode)) }
#define FREOPEN(name) \
    FILE *name(const char *path, const char *mode, FILE *old) { OPENING(NEXT(name)(path, mode, old)) }
#define FSEEK(name) \
    int name(FILE *stream, off_t offset, int whence) { SEEKING(NEXT(name)(stream, offset, whence)) }
BOTH(FOPEN, fopen)
BOTH(FREOPEN, freopen)
BOTH(FSEEK, fseeko)
FSEEK(fseek)

int fsetpos(FILE *stream, const fpos_t *position) { SEEKING(NEXT(fsetpos)(stream, position)) }
int fsetpos64(FILE *stream, const fpos64_t *position) { SEEKING(NEXT(fsetpos64)(stream, position)) }
void rewind(FILE *stream) { NEXT(rewind)(stream), may_write_from_here(stream); }

FILE *fdopen(int fd, const char *mode) {
    if (flags_of(mode) & O_ACCMODE) before_blind_write(fd, AT_POSITION, TO_THE_END);
    return note(fd, NEXT(fdopen)(fd, mode));
}

int fclose(FILE *stream) {
    Change change;
    int fd = descriptor_of(stream);
    before_close(&change, fd), note(fd, NULL);
    int result = NEXT(fclose)(stream);
    after_close(&change);
    return result;
}

/* ---- libstdc++ ---- */

#define FILEBUF(method) "_ZNSt13basic_filebufIcSt11char_traitsIcEE" method
#define FILEBUF_OPEN FILEBUF("4openEPKcSt13_Ios_Openmode")

static void *find_in(const char *file, const char *name) {
    void *handle = dlopen(file, RTLD_LAZY | RTLD_NOLOAD), *found = handle ? dlsym(handle, name) : NULL;
    if (handle) dlclose(handle);
    return found;
}

/* Return `function`, or NULL if it belongs to a copy of this library. `taskgraph check` preloads two copies, whose
 * wrappers would otherwise call each other forever. */
static void *unless_ours(void *function) {
    Dl_info info;
    return function && dladdr(function, &info) && find_in(info.dli_fname, "tg_journal_flush") ? NULL : function;
}

/* Find the real definition of the symbol `name`, as the code at the address `caller` would see it. Python loads
 * extensions with RTLD_LOCAL, so RTLD_NEXT does not find the libstdc++ that an extension has loaded. A lookup through
 * the extension's own handle does. */
static void *as_seen_by(void *caller, const char *name) {
    Dl_info info;
    void *found = unless_ours(dlsym(RTLD_NEXT, name));
    if (!found && dladdr(caller, &info)) found = unless_ours(find_in(info.dli_fname, name));
    return found ? found : find_in("libstdc++.so.6", name);
}

/* Wrap std::filebuf::open. The real method calls our fopen, which leaves the new descriptor in `last_opened`. */
void *open_filebuf(void **filebuf, const char *path, int mode) __asm__(FILEBUF_OPEN);
void *open_filebuf(void **filebuf, const char *path, int mode) {
    void *caller = __builtin_return_address(0);
    __typeof__(open_filebuf) *next = as_seen_by(caller, FILEBUF_OPEN);
    last_opened = -1;
    void *result = next(filebuf, path, mode);
    int fd = last_opened;
    if (result && is_being_written(fd)) {
        streams[fd].sync = as_seen_by(caller, FILEBUF("4syncEv"));
        streams[fd].filebuf = filebuf, streams[fd].vtable = *filebuf;
    }
    return result;
}

/* Return whether the filebuf of `fd` is still at the address that we noted, with the same vtable and the same FILE. It
 * may have been moved, and its memory unmapped. So read the memory by writing it to a pipe: for a bad address, write()
 * returns an error where a direct read would crash. */
static bool is_in_place(int fd) {
    void *words[FILEBUF_WORDS];
    int ends[2];
    if (pipe2(ends, O_CLOEXEC | O_NONBLOCK)) return false;
    bool is_read = write(ends[1], streams[fd].filebuf, sizeof words) == sizeof words;
    is_read = is_read && read(ends[0], words, sizeof words) == sizeof words;
    close(ends[0]), close(ends[1]);
    for (int at = 1; is_read && words[0] == streams[fd].vtable && at < FILEBUF_WORDS; at++)
        if (words[at] == streams[fd].stream) return true;
    return false;
}

/* Flush the std::filebuf of `fd`, if there is one. Return 1 if the descriptor has a C or C++ stream, 0 if it has none,
 * and -1 if its filebuf cannot be flushed because the object was moved. */
int tg_journal_flush(int fd) {
    if (fd >= DESCRIPTORS || !streams[fd].stream) return 0;
    if (!streams[fd].filebuf) return 1;
    return streams[fd].sync && is_in_place(fd) ? (streams[fd].sync(streams[fd].filebuf), 1) : -1;
}
