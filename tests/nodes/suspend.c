/* A preloaded library that makes a stopped process look like one on a suspended host: CLOCK_MONOTONIC lags
 * by the nanoseconds in the file that SUSPENDED_FILE names, and CLOCK_BOOTTIME goes on. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *suspended;

__attribute__((constructor)) static void map_file(void) {
    int file = open(getenv("SUSPENDED_FILE"), O_RDONLY | O_CLOEXEC);
    suspended = mmap(NULL, sizeof *suspended, PROT_READ, MAP_SHARED, file, 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_MONOTONIC || !suspended) return syscall(SYS_clock_gettime, clock, time);
    int64_t lag;
    /* The process may be stopped between the two readings. */
    do {
        lag = *suspended;
        syscall(SYS_clock_gettime, clock, time);
    } while (lag != *suspended);
    int64_t nanos = time->tv_sec * 1000000000LL + time->tv_nsec - lag;
    *time = (struct timespec){nanos / 1000000000, nanos % 1000000000};
    return 0;
}
