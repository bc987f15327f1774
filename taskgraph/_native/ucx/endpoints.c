/* Make the endpoints of pml/ucx in UCX's mode for failing peers.
 *
 * Open MPI gives UCX no error handler, so a rank that has sent to a dead one aborts when the network's retries end.
 * In this mode its requests fail instead, and its other endpoints keep working.
 * https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ucx/pml_ucx.c#L431
 */
#include "ucx.h"

#include <malloc.h>
#include <string.h>

enum { HAS_ADDRESS = 1, HAS_MODE = 2, HAS_HANDLER = 4, MODE_PEER = 1 };

/* The beginning of ucp_ep_params_t. UCX reads only the fields that the mask names. */
struct endpoint_parameters {
    uint64_t mask;
    const void *address;
    int mode;
    void (*on_failure)(void *argument, void *endpoint, ucs_status status);
    void *argument;
};

/* The beginning of ucp_worker_attr_t. */
struct worker_attributes {
    uint64_t mask;
    int thread_mode;
    uint32_t address_flags;
    char *address;
    size_t address_bytes;
};
enum { WANTS_ADDRESS = 2 };

void *tg_worker;
int tg_is_wanted;           /* Python sets it before MPI starts */
int tg_fragile_endpoints;   /* the number of those that could not get this mode */

ucs_status ucp_request_check_status(void *request);

/* A handler only has to exist. The transport sees its requests fail, and the sidecar decides who is dead. */
static void ignore_failure(void *argument, void *endpoint, ucs_status status) {}

/* HCOLL, UCC and osc/ucx make endpoints too. */
static int is_in_pml(void *address) {
    Dl_info found;
    const char *file = dladdr(address, &found) ? strrchr(found.dli_fname, '/') : NULL;
    return file != NULL && (strstr(file, "/libmpi.") || strstr(file, "/mca_pml_ucx."));
}

/* Both ends of a connection need the same mode, or it never completes. But a rank may lack the option, for example if
 * mpirun has not forwarded its variable. So the ranks that have it append a mark to the address that they publish, which
 * UCX ignores. The mark repeats the worker's id from the beginning of the address, so that no leftover of another
 * address in the heap can pass for it.
 */
enum { ID_BYTES = 10 };
struct mark {
    char text[sizeof "tolerant"], id[ID_BYTES];
};

static struct mark mark_for(const void *address) {
    struct mark mark = {"tolerant", ""};
    memcpy(mark.id, address, ID_BYTES);
    return mark;
}

/* Open MPI does not pass on the length of an address, but it has the address from malloc. */
static int is_marked(const void *address) {
    struct mark mark = mark_for(address);
    return memmem(address, malloc_usable_size((void *)address), &mark, sizeof mark) != NULL;
}

ucs_status ucp_worker_query(void *worker, struct worker_attributes *wanted) {
    ucs_status status = UCX(ucp_worker_query)(worker, wanted);
    if (tg_is_wanted && status == UCS_OK && wanted->mask & WANTS_ADDRESS && is_in_pml(__builtin_return_address(0))) {
        struct mark mark = mark_for(wanted->address);
        if ((wanted->address = realloc(wanted->address, wanted->address_bytes + sizeof mark)) == NULL)
            abort();
        memcpy(wanted->address + wanted->address_bytes, &mark, sizeof mark);
        wanted->address_bytes += sizeof mark;
    }
    return status;
}

ucs_status ucp_ep_create(void *worker, const struct endpoint_parameters *given, void **endpoint) {
    if (!tg_is_wanted || given->mask != HAS_ADDRESS || !is_in_pml(__builtin_return_address(0)))
        return UCX(ucp_ep_create)(worker, given, endpoint);

    tg_worker = worker;
    struct endpoint_parameters ours = {HAS_ADDRESS | HAS_MODE | HAS_HANDLER, given->address, MODE_PEER, ignore_failure};
    ucs_status status = is_marked(given->address) ? UCX(ucp_ep_create)(worker, &ours, endpoint) : UCS_ERR_UNREACHABLE;
    if (status == UCS_ERR_UNREACHABLE) {    /* a healthy job must run wherever plain MPI does */
        status = UCX(ucp_ep_create)(worker, given, endpoint);
        tg_fragile_endpoints += status == UCS_OK;
    }
    return status;
}

/* Note whether UCX has a registration cache, whatever variable or file may have turned it off.
 *
 * When UCX gives up on a send to a dead peer, some 20 s after the death, it invalidates the buffer in that cache, and
 * crashes if there is none.
 * https://github.com/openucx/ucx/blob/v1.20.1/src/ucp/core/ucp_mm.c#L410
 */
int tg_has_registration_cache;

ucs_status ucs_rcache_create(const void *parameters, const char *name, void *statistics, void **cache) {
    ucs_status status = UCX(ucs_rcache_create)(parameters, name, statistics, cache);
    tg_has_registration_cache |= status == UCS_OK && strcmp(name, "ucp_rcache") == 0;
    return status;
}

/* Never reuse a request that has failed.
 *
 * Open MPI leaves the error in it, where it stays while the request serves another message. At the next failure,
 * MPI_Testany frees every request that shows an error, and so would drop an open receive from a live rank.
 * https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/errhandler/errhandler_invoke.c#L138
 */
void ucp_request_free(void *request) {
    ucs_status status = tg_worker == NULL ? UCS_OK : UCX(ucp_request_check_status)(request);
    if (status >= UCS_OK || status == UCS_ERR_CANCELED)
        UCX(ucp_request_free)(request);
}
