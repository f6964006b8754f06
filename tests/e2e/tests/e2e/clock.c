// An LD_PRELOAD library that shifts the wall clock by the number of seconds in the target of the
// symbolic link OFFSET. libfaketime conflicts with the daemon's allocator.
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

__attribute__((constructor)) static void not_for_children(void) { unsetenv("LD_PRELOAD"); }

int clock_gettime(clockid_t clock, struct timespec *time) {
    char seconds[16] = {0};
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && readlink(OFFSET, seconds, sizeof seconds - 1) > 0) time->tv_sec += atol(seconds);
    return failed;
}
