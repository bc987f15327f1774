"""Declarations from the C header of MPI."""

cdef extern from "mpi.h" nogil:
    ctypedef struct _comm "MPI_Comm":
        pass
    ctypedef _comm MPI_Comm
    ctypedef struct _request "MPI_Request":
        pass
    ctypedef _request MPI_Request
    ctypedef struct _datatype "MPI_Datatype":
        pass
    ctypedef _datatype MPI_Datatype
    ctypedef struct MPI_Status:
        int MPI_SOURCE
        int MPI_TAG
        int MPI_ERROR
    MPI_Datatype MPI_BYTE
    MPI_Request MPI_REQUEST_NULL
    int MPI_SUCCESS, MPI_ERR_NO_MEM, MPI_UNDEFINED, MPI_MAX_ERROR_STRING
    MPI_Status* MPI_STATUS_IGNORE
    int MPI_Issend(const void* buffer, int count, MPI_Datatype datatype, int peer, int tag, MPI_Comm comm,
                   MPI_Request* request)
    int MPI_Irecv(void* buffer, int count, MPI_Datatype datatype, int peer, int tag, MPI_Comm comm,
                  MPI_Request* request)
    int MPI_Iprobe(int peer, int tag, MPI_Comm comm, int* flag, MPI_Status* status)
    int MPI_Wait(MPI_Request* request, MPI_Status* status)
    int MPI_Request_get_status(MPI_Request request, int* flag, MPI_Status* status)
    int MPI_Cancel(MPI_Request* request)
    int MPI_Comm_rank(MPI_Comm comm, int* rank)
    int MPI_Comm_size(MPI_Comm comm, int* size)
    int MPI_Get_count(const MPI_Status* status, MPI_Datatype datatype, int* count)
    int MPI_Error_class(int code, int* error_class)
    int MPI_Error_string(int code, char* text, int* length)

cdef extern from *:
    """
    #if defined(MPIX_ERR_PROC_FAILED)
    #  define TG_PROC_FAILED MPIX_ERR_PROC_FAILED
    #elif defined(MPI_ERR_PROC_FAILED)
    #  define TG_PROC_FAILED MPI_ERR_PROC_FAILED
    #else
    #  define TG_PROC_FAILED (-1)
    #endif
    static inline int tg_is_null(MPI_Request request) { return request == MPI_REQUEST_NULL; }
    """
    int TG_PROC_FAILED
    bint tg_is_null(MPI_Request request) nogil

# Under ULFM, no request to a dead rank may be freed. ob1 completes it as soon as it learns of the death, although the
# network may still refer to it. The fragments that the dead rank has sent would then be written into the next receive
# that reuses the request, and a send that fails once more ends the process with "Send error after request freed":
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ob1/pml_ob1_recvfrag.c#L775
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ob1/pml_ob1_sendreq.h#L287
#
# MPI_Test and MPI_Testany free each failed request before they return. So we call the functions behind them, which do
# not. Their table is private, but begins alike in Open MPI 5 and 6. The symbols are weak for an MPI without ULFM.
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/errhandler/errhandler_invoke.c#L191
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/request/request.h#L367
cdef extern from * nogil:
    """
    #if defined(OPEN_MPI) && OMPI_MAJOR_VERSION <= 6
    extern _Bool ompi_ftmpi_enabled __attribute__((weak));
    extern struct {
        int (*test)(MPI_Request*, int*, MPI_Status*);
        int (*test_any)(size_t, MPI_Request*, int*, int*, MPI_Status*);
    } ompi_request_functions __attribute__((weak));
    static inline int tg_has_ulfm(void) { return &ompi_ftmpi_enabled != NULL && ompi_ftmpi_enabled; }
    static inline int tg_public(int code) { return code < 0 ? MPI_ERR_OTHER : code; }
    #  define TG_TEST(a...) (tg_has_ulfm() ? tg_public(ompi_request_functions.test(a)) : MPI_Test(a))
    #  define TG_TEST_ANY(a...) (tg_has_ulfm() ? tg_public(ompi_request_functions.test_any(a)) : MPI_Testany(a))
    #else
    static inline int tg_has_ulfm(void) { return 0; }
    #  define TG_TEST MPI_Test
    #  define TG_TEST_ANY MPI_Testany
    #endif
    static inline void tg_give_up(MPI_Request* request) {
        if (!tg_has_ulfm() && *request != MPI_REQUEST_NULL)
            MPI_Request_free(request);
        *request = MPI_REQUEST_NULL;
    }
    """
    bint tg_has_ulfm()
    void tg_give_up(MPI_Request* request)   # in place of MPI_Request_free

# MPI_Isend, which drops a message for a rank that ULFM knows to be dead. When a fragment to that rank fails, ob1
# empties its list of ways there, and the shortcut of MPI_Isend for short messages then reads beyond that list. The rank
# is marked as dead in the same call. MPI_Issend has no such shortcut. The caller learns of the death from its receives.
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ob1/pml_ob1_sendreq.c#L240
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ob1/pml_ob1_isend.c#L92
cdef extern from * nogil:
    """
    #if defined(OPEN_MPI) && OMPI_MAJOR_VERSION <= 6
    extern _Bool ompi_comm_is_proc_active(MPI_Comm, int, _Bool) __attribute__((weak));
    #  define TG_IS_DEAD(comm, peer) (tg_has_ulfm() && !ompi_comm_is_proc_active(comm, peer, 0))
    #else
    #  define TG_IS_DEAD(comm, peer) 0
    #endif
    static inline int tg_isend(const void* bytes, int count, int peer, int tag, MPI_Comm comm, MPI_Request* request) {
        return MPI_Isend(bytes, count, MPI_BYTE, TG_IS_DEAD(comm, peer) ? MPI_PROC_NULL : peer, tag, comm, request);
    }
    """
    int tg_isend(const void* bytes, int count, int peer, int tag, MPI_Comm comm, MPI_Request* request)

# MPI_Test and MPI_Testany, for which a cancelled request has failed. We test no request that we have cancelled. But UCX
# cancels those of a peer that has died, and Open MPI reports a success, with the length of an earlier message.
# https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ucx/pml_ucx_request.h#L201
cdef extern from * nogil:
    """
    static inline int tg_unless_cancelled(int code, int is_done, const MPI_Status* status) {
    #ifdef OPEN_MPI
        if (code == MPI_SUCCESS && is_done && status->_cancelled)
            return MPI_ERR_OTHER;
    #endif
        return code;
    }
    static inline int tg_test(MPI_Request* request, int* is_done, MPI_Status* wanted) {
        MPI_Status own, *status = wanted == MPI_STATUS_IGNORE ? &own : wanted;
        int code = TG_TEST(request, is_done, status);
        return tg_unless_cancelled(code, *is_done, status);
    }
    static inline int tg_test_any(int count, MPI_Request* requests, int* index, int* is_done, MPI_Status* wanted) {
        MPI_Status own, *status = wanted == MPI_STATUS_IGNORE ? &own : wanted;
        int code = TG_TEST_ANY(count, requests, index, is_done, status);
        return tg_unless_cancelled(code, *is_done, status);
    }
    """
    int tg_test(MPI_Request* request, int* is_done, MPI_Status* status)
    int tg_test_any(int count, MPI_Request* requests, int* index, int* is_done, MPI_Status* status)
