/* libverbs_fork.so: lets a forked child keep the memory that its parent has registered for RDMA.
 *
 * UCX and libfabric call ibv_fork_init, after which libibverbs withholds all registered pages from children. A child
 * then crashes on an array that has once been sent or received. That protects the parent from old kernels, whose
 * copy-on-write would detach its pages from the device. Linux 5.12 and later copy such pages at the fork instead, and
 * libibverbs can tell us so. Some of its versions withhold them all the same.
 * https://man7.org/linux/man-pages/man3/ibv_is_fork_initialized.3.html
 *
 * `taskgraph.core.system.network` loads this library before MPI. UCX_IB_FORK_INIT=n would have the same effect, but on
 * any kernel, and warns of corrupt data at each fork.
 */
#include <dlfcn.h>
#include <errno.h>
#include <stddef.h>

enum { IBV_FORK_UNNEEDED = 2 };

int ibv_fork_init(void) {
    void *verbs = dlopen("libibverbs.so.1", RTLD_LAZY | RTLD_NOLOAD);  /* the copy that the caller has loaded */
    if (verbs == NULL)
        return ENOSYS;
    int (*state)(void) = dlsym(verbs, "ibv_is_fork_initialized"), (*original)(void) = dlsym(verbs, "ibv_fork_init");
    return state != NULL && state() == IBV_FORK_UNNEEDED ? 0 : original();
}
