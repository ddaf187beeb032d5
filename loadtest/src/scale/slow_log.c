// Preloaded into a store, to limit its raft log to BYTES_PER_SECOND. Only that log calls pwrite, and its next sync waits for those bytes.
// No sync reaches the real disk, which all stores share.
#define _GNU_SOURCE
#include <stdatomic.h>
#include <time.h>
#include <unistd.h>

static atomic_int log_file = -1;
static atomic_llong owed_nanos;

ssize_t pwrite(int file, const void *data, size_t length, off_t offset) {
    log_file = file;
    owed_nanos += length * 1000000000LL / BYTES_PER_SECOND;
    return pwrite64(file, data, length, offset);
}

int fsync(int file) {
    if (file != log_file) return 0;
    long long nanos = atomic_exchange(&owed_nanos, 0);
    struct timespec left = {.tv_sec = nanos / 1000000000, .tv_nsec = nanos % 1000000000};
    while (nanosleep(&left, &left) != 0) {}
    return 0;
}

int fdatasync(int file) __attribute__((alias("fsync")));
