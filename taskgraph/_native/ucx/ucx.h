/* libucx_recovery.so: lets the ranks of Open MPI's pml/ucx outlive one another.
 *
 * `taskgraph.core.system.ucx` loads this library before MPI, so that Open MPI's calls of UCX pass through it.
 * endpoints.c asks UCX to tolerate dead peers. receives.c keeps the program from waiting for one.
 *
 * The build needs the headers of neither UCX nor PMIx. The little that we use of their stable ABIs is declared here.
 * https://github.com/openucx/ucx/blob/v1.20.1/src/ucp/api/ucp.h
 */
#pragma once

#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

typedef int8_t ucs_status;
enum { UCS_OK = 0, UCS_ERR_UNREACHABLE = -6, UCS_ERR_CANCELED = -16, UCS_ERR_LAST = -100 };

/* The worker of pml/ucx, once it has made a tolerant endpoint. The workers of other libraries are left alone. */
extern void *tg_worker;

/* Return a function of a library that is loaded, or else of the one that `caller` is linked against. */
static inline void *look_up(const char *library, const char *name, void *caller) {
    Dl_info found;
    void *handle = dlopen(library, RTLD_LAZY | RTLD_NOLOAD);
    if (handle == NULL && dladdr(caller, &found))
        handle = dlopen(found.dli_fname, RTLD_LAZY | RTLD_NOLOAD);
    void *function = handle == NULL ? NULL : dlsym(handle, name);
    if (function == NULL)
        abort();
    return function;
}

#define IMPORTED(library, name)                                                                                        \
    ({                                                                                                                 \
        static __typeof__(name) *function;                                                                             \
        function ? function : (function = look_up(library, #name, __builtin_return_address(0)));                       \
    })

/* UCX's own definition of a function, which this library may hide. */
#define UCX(name) IMPORTED("libucp.so.0", name)
