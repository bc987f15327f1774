/* Make the endpoints of pml/ucx in UCX's mode for failing peers.
 *
 * Open MPI gives UCX no error handler, so a rank that has sent to a dead one aborts when the network's retries end.
 * In this mode its requests fail instead, and its other endpoints keep working.
 * https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ucx/pml_ucx.c#L431
 */
#include "ucx.h"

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

void *tg_worker;
int tg_is_wanted;           /* Python sets it before MPI starts */
int tg_fragile_endpoints;   /* the number of those for which no transport has this mode */

ucs_status ucp_request_check_status(void *request);

/* A handler only has to exist. The transport sees its requests fail, and the sidecar decides who is dead. */
static void ignore_failure(void *argument, void *endpoint, ucs_status status) {}

/* HCOLL, UCC and osc/ucx make endpoints too. */
static int is_in_pml(void *address) {
    Dl_info found;
    const char *file = dladdr(address, &found) ? strrchr(found.dli_fname, '/') : NULL;
    return file != NULL && (strstr(file, "/libmpi.") || strstr(file, "/mca_pml_ucx."));
}

ucs_status ucp_ep_create(void *worker, const struct endpoint_parameters *given, void **endpoint) {
    if (tg_is_wanted && given->mask == HAS_ADDRESS && is_in_pml(__builtin_return_address(0))) {
        struct endpoint_parameters ours = {HAS_ADDRESS | HAS_MODE | HAS_HANDLER, given->address, MODE_PEER,
                                           ignore_failure, NULL};
        ucs_status status = UCX(ucp_ep_create)(worker, &ours, endpoint);
        tg_worker = worker;
        if (status != UCS_ERR_UNREACHABLE)
            return status;

        /* A healthy job must run wherever plain MPI does. If the peer is dead, this fails too. */
        status = UCX(ucp_ep_create)(worker, given, endpoint);
        tg_fragile_endpoints += status == UCS_OK;
        return status;
    }
    return UCX(ucp_ep_create)(worker, given, endpoint);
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
