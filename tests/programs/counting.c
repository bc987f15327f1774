/* Preloaded into a rank: counts its MPI sends, and the bytes of the long copies that are not MPI's own. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <mpi.h>
#include <string.h>

long messages, copied_bytes;

int MPI_Isend(const void *data, int count, MPI_Datatype type, int to, int tag, MPI_Comm comm, MPI_Request *request) {
    messages++;
    return PMPI_Isend(data, count, type, to, tag, comm, request);
}

int MPI_Issend(const void *data, int count, MPI_Datatype type, int to, int tag, MPI_Comm comm, MPI_Request *request) {
    messages++;
    return PMPI_Issend(data, count, type, to, tag, comm, request);
}

static void *counted(void *target, const void *source, size_t size, void *caller) {
    static void *(*move)(void *, const void *, size_t);
    Dl_info from;
    if (!move)
        move = dlsym(RTLD_NEXT, "memmove");
    if (size >= 8192 && dladdr(caller, &from) && !strstr(from.dli_fname, "/libmpi") && !strstr(from.dli_fname, "/libopen-"))
        copied_bytes += size;
    return move(target, source, size);
}

void *memcpy(void *target, const void *source, size_t size) {
    return counted(target, source, size, __builtin_return_address(0));
}

void *memmove(void *target, const void *source, size_t size) {
    return counted(target, source, size, __builtin_return_address(0));
}
