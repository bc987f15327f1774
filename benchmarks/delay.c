/* A long wire for benchmarks/cluster.py, preloaded into each rank.

   While `delay_s` is set, the message of each MPI_Isend leaves that much later, in order. The delay is far longer than
   anything that a busy machine adds, so the time of an epoch divided by it counts the latencies in series. Messages
   leave from within MPI_Test and MPI_Testany, so this suits only programs that do nothing but communicate. */

#include <mpi.h>
#include <stdlib.h>
#include <string.h>

#define ROOM 65536

double delay_s = 0.0;

static struct {
    double leaves_at;
    void* bytes; /* never freed, since nobody waits for the send: a run is short */
    int count, rank, tag;
    MPI_Comm comm;
} wire[ROOM];
static unsigned long entered, left;

static void deliver(void) {
    for (; left < entered && (delay_s == 0.0 || wire[left % ROOM].leaves_at <= PMPI_Wtime()); left++) {
        MPI_Request request;
        unsigned at = left % ROOM;
        PMPI_Isend(wire[at].bytes, wire[at].count, MPI_BYTE, wire[at].rank, wire[at].tag, wire[at].comm, &request);
        PMPI_Request_free(&request);
    }
}

int MPI_Isend(const void* bytes, int count, MPI_Datatype type, int rank, int tag, MPI_Comm comm, MPI_Request* request) {
    deliver();
    if (delay_s == 0.0 || type != MPI_BYTE) {
        return PMPI_Isend(bytes, count, type, rank, tag, comm, request);
    }
    if (entered - left == ROOM) {
        abort();
    }
    unsigned at = entered++ % ROOM;
    wire[at].leaves_at = PMPI_Wtime() + delay_s;
    wire[at].bytes = memcpy(malloc(count + 1), bytes, count);
    wire[at].count = count, wire[at].rank = rank, wire[at].tag = tag, wire[at].comm = comm;
    return PMPI_Isend(bytes, 0, type, MPI_PROC_NULL, tag, comm, request); /* a request that is complete at once */
}

int MPI_Test(MPI_Request* request, int* flag, MPI_Status* status) {
    deliver();
    return PMPI_Test(request, flag, status);
}

int MPI_Testany(int count, MPI_Request requests[], int* index, int* flag, MPI_Status* status) {
    deliver();
    return PMPI_Testany(count, requests, index, flag, status);
}
