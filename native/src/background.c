/* Runs work at a lower scheduling priority, so that event loops get a busy CPU first.
 *
 * The work gets a thread of its own. The caller could not raise its priority again, and if it were
 * preempted with the GIL, the whole process would wait at the lower one.
 */
#include "native.h"

#include <pthread.h>
#include <time.h>
#include <unistd.h>

/* About a ninth of the CPU share of a normal thread. */
#define NICENESS 10

typedef struct {
    void (*work)(void *);
    void *argument;
    long long cpu_ns;
} Job;

static _Thread_local long long delegated_ns;

long long thread_cpu_ns(void) {
    struct timespec used = {0};
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &used);
    return used.tv_sec * 1000000000LL + used.tv_nsec + delegated_ns;
}

static void *run_job(void *pointer) {
    Job *job = pointer;
#ifdef __linux__ /* elsewhere, it applies to the whole process */
    (void)!nice(NICENESS);
#endif
    job->work(job->argument);
    job->cpu_ns = thread_cpu_ns();
    return NULL;
}

void run_in_background(void (*work)(void *), void *argument) {
    Job job = {work, argument, 0};
    pthread_t thread;
    if (pthread_create(&thread, NULL, run_job, &job))
        work(argument);
    else
        pthread_join(thread, NULL);
    delegated_ns += job.cpu_ns;
}
