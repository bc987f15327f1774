"""End a rank that cannot end itself, with the status of its job.

A rank may still compute when its job is over, also in code that holds the GIL. Its keeper then sends it the status with
a signal (`demand_exit`). Or it may wait in MPI_Finalize for a rank that has died (`limit`).

MPI_Finalize waits for every rank, also for one that is gone forever.

Rule 1: no Python thread runs at this time, so a C thread waits.
Rule 2: the limit applies only after all Python code has finished, including exit handlers of the user, which may take
long. The C thread starts before MPI's own exit handler, which was registered earlier.
Rule 3: this process ends only after one of the processes that it waits for has ended. It waits without a limit for
ranks that are alive and still run code outside the job.

The state is global, because the interpreter exits only once.
"""

from libc.stdlib cimport calloc, free
from libc.string cimport memset, strdup

cdef extern from "Python.h":
    int Py_AtExit(void (*)() noexcept)

cdef extern from "<poll.h>" nogil:
    struct pollfd:
        int fd
        short events
        short revents
    int POLLIN
    int poll(pollfd*, unsigned long, int)

cdef extern from "<pthread.h>" nogil:
    ctypedef unsigned long pthread_t
    int pthread_create(pthread_t*, const void*, void* (*)(void*) noexcept nogil, void*)

cdef extern from "<unistd.h>" nogil:
    unsigned int sleep(unsigned int)
    int close(int)
    int unlink(const char*)
    void _exit(int)

cdef extern from "<signal.h>" nogil:
    union sigval:
        int sival_int
    ctypedef struct siginfo_t:
        sigval si_value
    struct sigaction_t "sigaction":
        void (*sa_sigaction)(int, siginfo_t*, void*) noexcept nogil
        int sa_flags
    int SA_SIGINFO, SIGRTMAX
    int sigaction(int, const sigaction_t*, sigaction_t*)
    int sigqueue(int, int, sigval)

cdef struct End:
    pollfd* others
    int num_others
    bint is_gone
    unsigned int grace_s
    int status
    char** files
    int num_files

cdef End the_end
cdef bint is_registered = False


cdef int exit_signal() noexcept:
    return SIGRTMAX - 3  # libraries count from SIGRTMIN, and Valgrind takes SIGRTMAX


cdef void exit_as_told(int number, siginfo_t* info, void* context) noexcept nogil:
    _exit(info.si_value.sival_int)


def exit_on_demand():
    """Let `demand_exit` end this process."""
    cdef sigaction_t action
    memset(&action, 0, sizeof(action))
    action.sa_sigaction, action.sa_flags = exit_as_told, SA_SIGINFO
    sigaction(exit_signal(), &action, NULL)


def demand_exit(int pid, int status):
    """Make a process exit at once with a status. It is killed if it has not called `exit_on_demand`."""
    cdef sigval value
    value.sival_int = status
    sigqueue(pid, exit_signal(), value)


def limit(descriptors, bint is_gone, int grace_s, int status, files):
    """End this process during its exit once one of the processes that it waits for has ended.

    Parameters
    ----------
    descriptors
        Pidfds of these processes. The guard owns them until the next call.
    is_gone
        True if one of them has ended already.
    grace_s
        How long to wait after that, in seconds.
    status
        Exit status of this process.
    files
        Paths, as bytes, of files to remove first.
    """
    global is_registered
    cdef int i
    for i in range(the_end.num_files):
        free(the_end.files[i])
    free(the_end.files)
    for i in range(the_end.num_others):
        close(the_end.others[i].fd)
    free(the_end.others)
    the_end.num_others = the_end.num_files = 0
    the_end.others = <pollfd*>calloc(len(descriptors) + 1, sizeof(pollfd))
    the_end.files = <char**>calloc(len(files) + 1, sizeof(char*))
    if the_end.others == NULL or the_end.files == NULL:
        raise MemoryError
    for descriptor in descriptors:
        the_end.others[the_end.num_others].fd = descriptor
        the_end.others[the_end.num_others].events = <short>POLLIN
        the_end.num_others += 1
    for path in files:
        the_end.files[the_end.num_files] = strdup(<const char*>path)
        the_end.num_files += 1
    the_end.is_gone, the_end.grace_s, the_end.status = is_gone, <unsigned int>grace_s, status
    if not is_registered and Py_AtExit(begin) == 0:
        is_registered = True


cdef void begin() noexcept:
    cdef pthread_t thread
    pthread_create(&thread, NULL, wait_and_end, NULL)


cdef void* wait_and_end(void* nothing) noexcept nogil:
    cdef unsigned int left_s = the_end.grace_s
    cdef int i
    if not the_end.is_gone:
        while poll(the_end.others, <unsigned long>the_end.num_others, -1) <= 0:
            pass  # interrupted by a signal
    while left_s > 0:
        left_s = sleep(left_s)
    for i in range(the_end.num_files):
        if the_end.files[i] != NULL:
            unlink(the_end.files[i])
    _exit(the_end.status)
    return NULL
