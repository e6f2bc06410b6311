// A network disk, for LD_PRELOAD: fsync and fdatasync take SYNC_NANOS, or as long as the real disk needs if that is longer.
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int slowly(long call, int file) {
  struct timespec end;
  clock_gettime(CLOCK_MONOTONIC, &end);
  long long nanos = end.tv_nsec + (long long)SYNC_NANOS;
  end.tv_sec += nanos / 1000000000;
  end.tv_nsec = nanos % 1000000000;
  int result = syscall(call, file);
  // This leaves errno as the sync has set it.
  while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) {}
  return result;
}

int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
