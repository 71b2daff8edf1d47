/* Limits the threads that copy at once to one less than the CPUs of the process.
 *
 * Stripes exist for their TCP flows. More runnable ones than CPUs gain nothing, and a thread that is
 * preempted with the GIL, or Raft in the next process, would wait behind all of them.
 */
#include "native.h"

#include <pthread.h>
#include <sched.h>
#include <time.h>
#include <unistd.h>

static pthread_once_t once = PTHREAD_ONCE_INIT;
static pthread_mutex_t lock;
static pthread_cond_t released;
static long available; /* negative after timeouts */

static void reset(void) {
    long cpus = sysconf(_SC_NPROCESSORS_ONLN);
#ifdef __linux__
    cpu_set_t set;
    if (!sched_getaffinity(getpid(), sizeof set, &set))
        cpus = CPU_COUNT(&set);
#endif
    available = cpus > 1 ? cpus - 1 : 1;
    pthread_mutex_init(&lock, NULL);
    pthread_cond_init(&released, NULL);
}

static void initialize(void) {
    reset();
    pthread_atfork(NULL, NULL, reset);
}

void permit_acquire(double wait_s) {
    pthread_once(&once, initialize);
    struct timespec until;
    clock_gettime(CLOCK_REALTIME, &until);
    long long ns = until.tv_nsec + (long long)(wait_s * 1e9);
    until.tv_sec += (time_t)(ns / 1000000000);
    until.tv_nsec = (long)(ns % 1000000000);
    pthread_mutex_lock(&lock);
    while (available <= 0 && wait_s > 0 && !pthread_cond_timedwait(&released, &lock, &until))
        continue;
    available--;
    pthread_mutex_unlock(&lock);
}

void permit_release(void) {
    pthread_mutex_lock(&lock);
    bool is_free = ++available > 0;
    pthread_mutex_unlock(&lock);
    if (is_free)
        pthread_cond_signal(&released);
}
