// Preloaded into every server of a cluster, to dilate its time. dilation.rs describes the model, and is the other user of the shared file.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <linux/futex.h>
#include <sched.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Times are nanoseconds. "Real" ones are on the machine's wall clock, "model" ones on the servers' monotonic clocks.
#define SECOND 1000000000L
// Model time. A thread runs ahead by up to this much before it sleeps, because a sleep itself takes CPU.
#define LEAD_MAX 25000L
// Model time. A thread that had to wait for a real core catches up by at most this much.
#define LAG_MAX 100000L
// Real time. A thread that computes without system calls is charged this often, when it reads a clock.
#define CHARGE_INTERVAL 250000L
// CPU time of a process. One that reads no clock either is interrupted this often, or at each tick of the kernel.
#define INTERRUPT_MICROS 1000
// Model time. Longer timeouts are cut to this, so that their real length fits into an int of milliseconds.
#define TIMEOUT_MAX (600 * SECOND)

// From `real` on, the model's clock runs `factor` times slower.
struct epoch { int64_t real, model, factor; };
// Written only by its thread.
struct thread { int64_t pid, cpu, socket_writes, syncs; char name[32]; };
struct shared {
    int64_t last_epoch, thread_count;
    struct epoch epochs[EPOCHS_MAX];
    struct thread threads[THREADS_MAX];
};

// Null while the constructors of other libraries run.
static volatile struct shared *shared;
static __thread __attribute__((tls_model("initial-exec"))) volatile struct {
    volatile struct thread *counters;
    // The thread's CPU time that has been charged, and the real time at which its slow core will have done that work.
    int64_t charged_cpu, busy_until;
    int64_t charged_at;
    sig_atomic_t is_charging;
} self;

static long kernel(long number, long a, long b, long c, long d, long e, long f) {
    static long (*next)(long, ...);
    if (!next) next = dlsym(RTLD_NEXT, "syscall");
    return next(number, a, b, c, d, e, f);
}

static _Noreturn void fail(const char *what) {
    fprintf(stderr, "time dilation: %s\n", what);
    _exit(1);
}

static volatile struct thread *counters(void) {
    static struct thread uncounted;
    if (!shared) return &uncounted;
    if (self.counters) return self.counters;
    int64_t number = __atomic_fetch_add(&shared->thread_count, 1, __ATOMIC_RELAXED);
    if (number >= THREADS_MAX) fail("the cluster has started too many threads");
    self.counters = &shared->threads[number];
    self.counters->pid = getpid();
    prctl(PR_GET_NAME, self.counters->name);
    return self.counters;
}

// ---- Clocks

static int64_t to_nanos(const struct timespec *time) {
    return time->tv_sec > INT64_MAX / SECOND - 1 ? INT64_MAX : time->tv_sec * SECOND + time->tv_nsec;
}

static struct timespec to_timespec(int64_t nanos) {
    return (struct timespec){.tv_sec = nanos / SECOND, .tv_nsec = nanos % SECOND};
}

// gettimeofday has its own entry in the vDSO, which stays as it is.
static int64_t real_now(void) {
    struct timeval time;
    gettimeofday(&time, NULL);
    return time.tv_sec * SECOND + time.tv_usec * 1000;
}

static int64_t thread_cpu(void) {
    struct timespec time;
    kernel(SYS_clock_gettime, CLOCK_THREAD_CPUTIME_ID, (long)&time, 0, 0, 0, 0);
    return to_nanos(&time);
}

// An epoch is published before it begins.
static struct epoch epoch_at(int64_t real) {
    if (!shared) return (struct epoch){.factor = 1};
    int64_t number = shared->last_epoch;
    while (number > 0 && shared->epochs[number].real > real) number--;
    return shared->epochs[number];
}

static int64_t model_at(int64_t real) {
    struct epoch epoch = epoch_at(real);
    return epoch.model + (real - epoch.real) / epoch.factor;
}

static int64_t real_timeout(int64_t model) {
    return (model < 0 ? 0 : model > TIMEOUT_MAX ? TIMEOUT_MAX : model) * epoch_at(real_now()).factor;
}

// ---- A slow core for each thread

static void sleep_real(int64_t nanos) {
    struct timespec left = to_timespec(nanos);
    int saved = errno;
    while (kernel(SYS_nanosleep, (long)&left, (long)&left, 0, 0, 0, 0) != 0 && errno == EINTR) {}
    errno = saved;
}

// Counts what the thread has computed, and holds it back until its slow core would have finished. Called before others can see the result.
static void charge(void) {
    self.is_charging = 1;
    int64_t cpu = thread_cpu(), now = real_now(), factor = epoch_at(now).factor;
    int64_t work = cpu - self.charged_cpu, earliest = now - LAG_MAX * factor;
    counters()->cpu += work;
    self.busy_until = factor == 1 ? now : (self.busy_until > earliest ? self.busy_until : earliest) + work * factor;
    if (self.busy_until - now > LEAD_MAX * factor) {
        sleep_real(self.busy_until - now);
        // The CPU time of the sleep is not the server's.
        cpu = thread_cpu();
        now = real_now();
    }
    self.charged_cpu = cpu;
    self.charged_at = now;
    self.is_charging = 0;
}

// Otherwise a long computation would be charged all at once at its next call, where the thread may hold a lock that others need.
static void charge_interrupted(int signal) {
    if (!self.is_charging && real_now() - self.charged_at > CHARGE_INTERVAL) charge();
}

static void interrupt_computations(void) {
    struct sigaction action = {.sa_handler = charge_interrupted, .sa_flags = SA_RESTART};
    struct itimerval timer = {.it_interval.tv_usec = INTERRUPT_MICROS, .it_value.tv_usec = INTERRUPT_MICROS};
    if (sigaction(SIGPROF, &action, NULL) != 0 || setitimer(ITIMER_PROF, &timer, NULL) != 0) fail("cannot start a CPU timer");
}

// A core cannot save up the time in which its thread was blocked.
static long after_wait(long result) {
    self.charged_at = real_now();
    if (self.busy_until < self.charged_at) self.busy_until = self.charged_at;
    return result;
}

static int sleep_model(int64_t nanos) {
    charge();
    sleep_real(real_timeout(nanos));
    return after_wait(0);
}

// ---- Functions of libc that wait

// Rust's locks, channels and parked threads all wait in futex calls.
long syscall(long number, ...) {
    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);
    int command = args[1] & FUTEX_CMD_MASK;
    if (number != SYS_futex || (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET)) {
        return kernel(number, args[0], args[1], args[2], args[3], args[4], args[5]);
    }
    charge();
    const struct timespec *limit = (const struct timespec *)args[3];
    if (!limit || args[1] & FUTEX_CLOCK_REALTIME) {
        return after_wait(kernel(number, args[0], args[1], args[2], args[3], args[4], args[5]));
    }
    // The limit of FUTEX_WAIT_BITSET is a deadline on the model's clock, which the kernel does not know.
    int64_t from = command == FUTEX_WAIT_BITSET ? model_at(real_now()) : 0;
    struct timespec timeout = to_timespec(real_timeout(to_nanos(limit) - from));
    long relative = FUTEX_WAIT | (args[1] & FUTEX_PRIVATE_FLAG);
    return after_wait(kernel(number, args[0], relative, args[2], (long)&timeout, 0, 0));
}

int epoll_wait(int epoll, struct epoll_event *events, int capacity, int millis) {
    charge();
    long timeout = millis < 0 ? -1 : real_timeout(millis * 1000000L) / 1000000;
    long ready = kernel(SYS_epoll_wait, epoll, (long)events, capacity, timeout > INT32_MAX ? INT32_MAX : timeout, 0, 0);
    return millis == 0 ? ready : after_wait(ready);
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    return sleep_model(to_nanos(time));
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    int64_t now = clock == CLOCK_REALTIME ? real_now() : model_at(real_now());
    return sleep_model(to_nanos(time) - (flags & TIMER_ABSTIME ? now : 0));
}

// No sync reaches the disk, which all servers share. Without dilation, syncs take no time.
int fsync(int file) {
    counters()->syncs++;
    return epoch_at(real_now()).factor == 1 ? 0 : sleep_model(SYNC_NANOS);
}

int fdatasync(int file) __attribute__((alias("fsync")));

// ---- Functions of libc that write to sockets

static long socket_write(long number, int socket, const void *data, long count, int flags) {
    charge();
    counters()->socket_writes++;
    return kernel(number, socket, (long)data, count, flags, 0, 0);
}

ssize_t writev(int socket, const struct iovec *parts, int count) {
    return socket_write(SYS_writev, socket, parts, count, 0);
}

ssize_t send(int socket, const void *data, size_t length, int flags) {
    return socket_write(SYS_sendto, socket, data, length, flags);
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    return socket_write(SYS_sendmsg, socket, message, flags, 0);
}

// ---- What a server learns about its machine

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores) {
    CPU_ZERO_S(size, cores);
    for (int core = 0; core < CORES; core++) CPU_SET_S(core, size, cores);
    return 0;
}

// A thread's schedstat has its CPU time, then its time in the run queue. On a core of its own, the latter is 0.
int open64(const char *path, int flags, ...) {
    va_list list;
    va_start(list, flags);
    int file = kernel(SYS_openat, AT_FDCWD, (long)path, flags, va_arg(list, int), 0, 0);
    va_end(list);
    const char *name = strrchr(path, '/');
    if (file < 0 || !name || strcmp(name, "/schedstat") != 0) return file;
    char real[80] = {0};
    ssize_t length = read(file, real, sizeof real - 1);
    close(file);
    int copy = length < 0 ? -1 : memfd_create("schedstat", MFD_CLOEXEC);
    if (copy >= 0) {
        dprintf(copy, "%lld 0 0\n", atoll(real));
        lseek(copy, 0, SEEK_SET);
    }
    return copy;
}

// ---- Clocks that are read without libc

// Replaces the vDSO's clock_gettime, so it returns errors as the kernel does.
static int dilated_clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_BOOTTIME) {
        return kernel(SYS_clock_gettime, clock, (long)time, 0, 0, 0, 0) == 0 ? 0 : -errno;
    }
    int64_t now = real_now();
    if (now - self.charged_at > CHARGE_INTERVAL) {
        charge();
        now = self.charged_at;
    }
    *time = to_timespec(model_at(now));
    return 0;
}

// Changes this process's private copy of a page of code.
static void overwrite_code(const void *address, const void *code, size_t length) {
    int memory = open("/proc/self/mem", O_WRONLY | O_CLOEXEC);
    if (pwrite(memory, code, length, (off_t)address) != (ssize_t)length) fail("the kernel forbids writes to /proc/self/mem");
    close(memory);
}

static void redirect_vdso_clock(void) {
    void *vdso = dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD);
    void *entry = vdso ? dlsym(vdso, "__vdso_clock_gettime") : NULL;
    if (!entry) fail("the kernel has no vDSO");
    // movabs $target, %rax; jmp *%rax
    struct __attribute__((packed)) { uint8_t load[2]; void *target; uint8_t jump[2]; } code = {
        {0x48, 0xb8}, dilated_clock_gettime, {0xff, 0xe0}};
    overwrite_code(entry, &code, sizeof code);
}

// Releases up to 0.6 also read the cycle counter, which cannot be slowed. They take a counter that stays at 0 for a missing one.
static int zero_cycle_counter(struct dl_phdr_info *program, size_t size, void *unused) {
    // rdtsc; shl $32, %rdx
    static const uint8_t read_counter[] = {0x0f, 0x31, 0x48, 0xc1, 0xe2, 0x20};
    // xor %eax, %eax; cltd; nopl (%rax)
    static const uint8_t read_zero[] = {0x31, 0xc0, 0x99, 0x0f, 0x1f, 0x00};
    for (int i = 0; i < program->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &program->dlpi_phdr[i];
        if (segment->p_type != PT_LOAD || !(segment->p_flags & PF_X)) continue;
        const char *at = (const char *)(program->dlpi_addr + segment->p_vaddr), *end = at + segment->p_filesz;
        while ((at = memmem(at, end - at, read_counter, sizeof read_counter))) overwrite_code(at, read_zero, sizeof read_zero);
    }
    // The program is the first object. Its libraries are left alone.
    return 1;
}

__attribute__((constructor)) static void install(void) {
    const char *path = getenv("LOADTEST_DILATION_FILE");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    void *mapped = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) fail("cannot map the file that LOADTEST_DILATION_FILE names");
    close(file);
    shared = mapped;
    dl_iterate_phdr(zero_cycle_counter, NULL);
    redirect_vdso_clock();
    charge();
    interrupt_computations();
}
