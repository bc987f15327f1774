/* libverbs_fork.so: lets a forked child keep the memory that its parent has registered for RDMA.
 *
 * UCX and libfabric call ibv_fork_init, after which libibverbs withholds all registered pages from children. A child
 * then crashes on an array that has once been sent or received. That protects the parent from old kernels, whose
 * copy-on-write would detach its pages from the device. Linux 5.12 and later copy such pages at the fork instead, and
 * libibverbs can tell us so. Some of its versions withhold them all the same.
 * https://man7.org/linux/man-pages/man3/ibv_is_fork_initialized.3.html
 *
 * `taskgraph.core.system.network` loads this library only on such a kernel. UCX_IB_FORK_INIT=n would have the same
 * effect, but warns of corrupt data at each fork.
 */
int ibv_fork_init(void) { return 0; }
