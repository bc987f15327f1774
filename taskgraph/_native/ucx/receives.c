/* End the launch if the program's own MPI calls need a rank that has died.
 *
 * Without ULFM, a receive from a dead rank waits forever, and so does a collective. A receive whose sender dies
 * halfway is worse: UCX cancels it, and Open MPI calls that a success. Plain MPI would have ended the launch at that
 * death, and we have prevented it. So we follow the program's receives, and make up for it when one of them needs the
 * dead rank. Sends need no such care, because UCX fails them.
 *
 * The messages of the job pass at once. Its transport checks each completion, and gives up on dead ranks by itself.
 */
#include "ucx.h"

#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <unistd.h>

/* ---- who has died ---- */

enum { RANK_BITS = 20, CONTEXT_BITS = 20, PMIX_EVENT_ACTION_COMPLETE = -334 };

struct pmix_process {
    char namespace[256];
    uint32_t rank;
};
typedef void pmix_handled(int status, void *results, size_t count, void *on_done, void *own_data, void *data);

volatile char tg_is_dead[1 << RANK_BITS];   /* by rank in MPI_COMM_WORLD */
atomic_int tg_has_deaths;
static atomic_int needs_check;              /* there is a new death, or a new receive after one */

void tg_note_death(uint32_t rank) {
    tg_is_dead[rank % sizeof tg_is_dead] = 1;
    tg_has_deaths = needs_check = 1;
}

/* The handler of a waiter's event. It runs in a thread of PMIx, also while a library holds the GIL. */
void tg_on_death(size_t handler, int event, const struct pmix_process *source, void *info, size_t info_count,
                 void *results, size_t result_count, pmix_handled *handled, void *data) {
    tg_note_death(source->rank);
    handled(PMIX_EVENT_ACTION_COMPLETE, NULL, 0, NULL, NULL, data);
}

/* ---- whom a receive needs ---- */

/* In Open MPI all handles are pointers. */
#define MPI(name) IMPORTED("libmpi.so.40", name)
void *PMPI_Comm_f2c(int index);
int PMPI_Comm_test_inter(void *comm, int *is_inter);
int PMPI_Comm_group(void *comm, void **group);
int PMPI_Comm_remote_group(void *comm, void **group);
int PMPI_Group_size(void *group, int *size);
int PMPI_Group_translate_ranks(void *from, int count, const int *ranks, void *to, int *translated);
int PMPI_Group_free(void **group);
char *ompi_comm_print_cid(void *comm);

enum { COMM_WORLD = 0, MOST_COMMUNICATORS = 1 << 16, NOBODY = -1 };

/* A tag of UCX ends with the rank of the source and the context of the communicator.
 * https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ucx/pml_ucx_request.h#L31
 */
static int context_in(uint64_t tag) { return tag & ((1 << CONTEXT_BITS) - 1); }
static int source_in(uint64_t tag) { return (tag >> CONTEXT_BITS) & ((1 << RANK_BITS) - 1); }

int tg_context_of(void *comm) { return atoi(MPI(ompi_comm_print_cid)(comm)); }

static void *communicator_with(int context) {
    for (int index = 0; index < MOST_COMMUNICATORS; index++) {
        void *comm = MPI(PMPI_Comm_f2c)(index);
        if (comm != NULL && tg_context_of(comm) == context)
            return comm;
    }
    return NULL;
}

/* Return a dead rank whose message a receive would accept, or NOBODY. Only a thread within MPI may call this. */
static int dead_source(uint64_t tag, uint64_t mask) {
    void *comm = communicator_with(context_in(tag)), *sources, *world;
    int is_inter, size, dead = NOBODY, takes_any = source_in(mask) == 0;
    if (comm == NULL)
        return NOBODY;
    MPI(PMPI_Comm_test_inter)(comm, &is_inter);
    (is_inter ? MPI(PMPI_Comm_remote_group) : MPI(PMPI_Comm_group))(comm, &sources);
    MPI(PMPI_Comm_group)(MPI(PMPI_Comm_f2c)(COMM_WORLD), &world);
    MPI(PMPI_Group_size)(sources, &size);

    int first = takes_any ? 0 : source_in(tag), last = takes_any ? size - 1 : first;
    for (int source = first, in_world; source <= last && dead == NOBODY; source++) {
        MPI(PMPI_Group_translate_ranks)(sources, 1, &source, world, &in_world);
        if (in_world >= 0 && tg_is_dead[in_world])
            dead = in_world;
    }
    MPI(PMPI_Group_free)(&sources);
    MPI(PMPI_Group_free)(&world);
    return dead;
}

/* ---- the end of the launch ---- */

enum { GRACE_S = 3 };   /* the main rank may be storing the results */

int tg_waiter;          /* its pid, which Python sets */

static void end_launch(const char *why) {
    const char *own_rank = getenv("OMPI_COMM_WORLD_RANK");
    fprintf(stderr,
            "taskgraph: the launch ends, because an MPI call of the program on rank %s %s. So rank %s kills itself. "
            "To avoid this, exchange data only within jobs, and take their results from the main rank\n",
            own_rank, why, own_rank);
    sleep(GRACE_S);
    if (tg_waiter)      /* within a job it would hide the death of this rank */
        kill(tg_waiter, SIGKILL);
    raise(SIGKILL);
}

static void require_living_source(uint64_t tag, uint64_t mask) {
    char why[64];
    int dead = dead_source(tag, mask);
    if (dead != NOBODY) {
        snprintf(why, sizeof why, "needs rank %d, which has died", dead);
        end_launch(why);
    }
}

/* ---- the open receives of the program ---- */

enum { HAS_REQUEST = 1, HAS_CALLBACK = 2, HAS_DATA = 4, HAS_DATATYPE = 8, FIELDS = 0xffff, ALWAYS_CALLS = 1 << 16 };

typedef void on_received(void *request, ucs_status status, const void *info, void *data);

/* The beginning of ucp_request_param_t. */
struct receive_parameters {
    uint32_t mask, flags;
    void *request;
    on_received *callback;
    uint64_t datatype;
    void *data;
};

/* The beginning of ucp_tag_recv_info_t. */
struct message_info {
    uint64_t sender_tag;
};

struct receive {
    struct receive *next, **link;
    uint64_t tag, mask;
    void *message;          /* the message that a probe has matched, until the program begins to receive it */
    on_received *callback;  /* of Open MPI */
    void *data;
};

int tg_own_contexts[2] = {-1, -1};  /* of the job's communicators, which Python sets */

static struct receive *receives;
static pthread_mutex_t receives_lock = PTHREAD_MUTEX_INITIALIZER;
static __thread int is_cancelling;

void *ucp_tag_msg_recv_nbx(void *worker, void *buffer, size_t count, void *message,
                           const struct receive_parameters *given);

static int is_of_program(void *worker, uint64_t tag) {
    int context = context_in(tag);
    return context != tg_own_contexts[0] && context != tg_own_contexts[1] && worker == tg_worker;
}

static struct receive *remember(struct receive begun) {
    struct receive *receive = malloc(sizeof *receive);
    if (receive == NULL)
        abort();
    *receive = begun;
    pthread_mutex_lock(&receives_lock);
    if ((receive->next = receives) != NULL)
        receives->link = &receive->next;
    *(receive->link = &receives) = receive;
    pthread_mutex_unlock(&receives_lock);
    return receive;
}

static void forget(struct receive *receive) {
    pthread_mutex_lock(&receives_lock);
    if ((*receive->link = receive->next) != NULL)
        receive->next->link = receive->link;
    pthread_mutex_unlock(&receives_lock);
    free(receive);
}

static void on_completion(void *request, ucs_status status, const void *info, void *data) {
    struct receive receive = *(struct receive *)data;
    if (status == UCS_ERR_CANCELED && !is_cancelling)
        end_launch("has received only part of a message");
    forget(data);
    if (receive.callback != NULL)
        receive.callback(request, status, info, receive.data);
}

/* Note a receive that is about to begin. Return the parameters with which it ends in `on_completion`. */
static struct receive_parameters followed(struct receive begun, const struct receive_parameters *given) {
    begun.callback = given->mask & HAS_CALLBACK ? given->callback : NULL;
    begun.data = given->mask & HAS_DATA ? given->data : NULL;
    struct receive *receive = remember(begun);
    if (tg_has_deaths)
        needs_check = 1;

    uint32_t mask = given->mask | HAS_CALLBACK | HAS_DATA | ALWAYS_CALLS;
    return (struct receive_parameters){mask, 0, given->request, on_completion, given->datatype, receive};
}

/* UCX calls nothing for a receive that it has refused. */
static void *unless_refused(void *request, const struct receive_parameters *ours) {
    if ((uintptr_t)request >= (uintptr_t)UCS_ERR_LAST)
        forget(ours->data);
    return request;
}

/* ---- the functions of UCX that Open MPI calls ---- */

void *ucp_tag_recv_nbx(void *worker, void *buffer, size_t count, uint64_t tag, uint64_t mask,
                       const struct receive_parameters *given) {
    uint32_t unknown_fields = given->mask & FIELDS & ~(HAS_REQUEST | HAS_CALLBACK | HAS_DATA | HAS_DATATYPE);
    if (!is_of_program(worker, tag) || unknown_fields)
        return UCX(ucp_tag_recv_nbx)(worker, buffer, count, tag, mask, given);
    struct receive_parameters ours = followed((struct receive){.tag = tag, .mask = mask}, given);
    return unless_refused(UCX(ucp_tag_recv_nbx)(worker, buffer, count, tag, mask, &ours), &ours);
}

/* For persistent requests. In this and the next function the callback takes no `data`, which UCX passes all the same. */
void *ucp_tag_recv_nb(void *worker, void *buffer, size_t count, uint64_t datatype, uint64_t tag, uint64_t mask,
                      on_received *callback) {
    struct receive_parameters given = {HAS_CALLBACK | HAS_DATATYPE | ALWAYS_CALLS, 0, NULL, callback, datatype, NULL};
    return ucp_tag_recv_nbx(worker, buffer, count, tag, mask, &given);
}

/* The receive of a message that a probe has matched, as in mpi4py's `recv`. It has no tag, so the probe has noted that.
 *
 * A match proves only that the first fragment has arrived. If the sender dies before the last one, UCX waits forever.
 * https://github.com/openucx/ucx/blob/v1.20.1/src/ucp/tag/tag_recv.c#L146
 */
void *ucp_tag_msg_recv_nb(void *worker, void *buffer, size_t count, uint64_t datatype, void *message,
                          on_received *callback) {
    pthread_mutex_lock(&receives_lock);
    struct receive *matched = receives;
    while (matched != NULL && matched->message != message)
        matched = matched->next;
    pthread_mutex_unlock(&receives_lock);
    if (matched == NULL)
        return UCX(ucp_tag_msg_recv_nb)(worker, buffer, count, datatype, message, callback);
    struct receive_parameters given = {HAS_CALLBACK | HAS_DATATYPE, 0, NULL, callback, datatype, NULL};
    struct receive_parameters ours = followed((struct receive){.tag = matched->tag, .mask = UINT64_MAX}, &given);
    forget(matched);
    return unless_refused(UCX(ucp_tag_msg_recv_nbx)(worker, buffer, count, message, &ours), &ours);
}

void *ucp_tag_probe_nb(void *worker, uint64_t tag, uint64_t mask, int removes, struct message_info *info) {
    void *message = UCX(ucp_tag_probe_nb)(worker, tag, mask, removes, info);
    if (message == NULL && tg_has_deaths && is_of_program(worker, tag))
        require_living_source(tag, mask);
    if (message != NULL && removes && is_of_program(worker, tag))
        remember((struct receive){.tag = info->sender_tag, .message = message});
    return message;
}

void ucp_request_cancel(void *worker, void *request) {
    is_cancelling = 1;
    UCX(ucp_request_cancel)(worker, request);
    is_cancelling = 0;
}

/* Every wait in MPI polls this. */
unsigned ucp_worker_progress(void *worker) {
    unsigned events = UCX(ucp_worker_progress)(worker);
    if (needs_check && !events && worker == tg_worker && atomic_exchange(&needs_check, 0)) {
        pthread_mutex_lock(&receives_lock);
        for (struct receive *receive = receives; receive != NULL; receive = receive->next) {
            if (receive->message == NULL)
                require_living_source(receive->tag, receive->mask);
        }
        pthread_mutex_unlock(&receives_lock);
    }
    return events;
}
