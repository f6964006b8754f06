// An LD_PRELOAD library that shifts the wall clock by the number of seconds in the target of the
// symbolic link $SKEP_CLOCK_OFFSET. libfaketime conflicts with the daemon's allocator.
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const char *offset;

__attribute__((constructor)) static void start(void) {
    offset = getenv("SKEP_CLOCK_OFFSET");
    // Children keep the real clock.
    unsetenv("LD_PRELOAD");
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    char seconds[16] = {0};
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && offset && readlink(offset, seconds, sizeof seconds - 1) > 0) {
        time->tv_sec += atol(seconds);
    }
    return failed;
}
