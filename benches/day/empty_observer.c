// Runs a command, suspends it at the most frequent of the calls that evalmesh observes, reads each
// path and resumes the call. No observer that uses seccomp can cost less.
#define _GNU_SOURCE
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <stddef.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <unistd.h>

// Older headers lack these.
#define SET_FLAGS SECCOMP_IOW(4, __u64)
#define SYNC_WAKE_UP 1
#define WAIT_KILLABLE_RECV (1 << 5)

static const struct { int number, path_argument; } CALLS[] = {
    {SYS_newfstatat, 1}, {SYS_statx, 1}, {SYS_openat, 1}, {SYS_readlinkat, 1}, {SYS_faccessat, 1},
    {SYS_faccessat2, 1}, {SYS_unlinkat, 1}, {SYS_mkdirat, 1}, {SYS_getdents64, 1}, {SYS_execve, 0},
#ifdef SYS_open
    {SYS_stat, 0}, {SYS_lstat, 0}, {SYS_open, 0}, {SYS_access, 0}, {SYS_readlink, 0},
    {SYS_unlink, 0}, {SYS_mkdir, 0},
#endif
};
enum { COUNT = sizeof CALLS / sizeof *CALLS };

static int listener;

static void *serve(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) continue;
        int row = 0;
        while (CALLS[row].number != call.data.nr) row++;
        char path[256];
        struct iovec ours = {path, sizeof path};
        struct iovec theirs = {(void *)call.data.args[CALLS[row].path_argument], sizeof path};
        process_vm_readv(call.pid, &ours, 1, &theirs, 1, 0);
        struct seccomp_notif_resp go = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &go);
    }
    return unused;
}

int main(int count, char **words) {
    if (count < 2) errx(2, "usage: empty_observer COMMAND..");
    struct sock_filter steps[COUNT + 3] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        [COUNT + 1] = BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    for (int row = 0; row < COUNT; row++) {
        struct sock_filter test = BPF_JUMP(BPF_JMP | BPF_JEQ, CALLS[row].number, COUNT - row, 0);
        steps[row + 1] = test;
    }
    struct sock_fprog filter = {COUNT + 3, steps};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    // This process has the filter too, but makes none of these calls from here on.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | WAIT_KILLABLE_RECV;
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) err(2, "seccomp");
    ioctl(listener, SET_FLAGS, SYNC_WAKE_UP);

    if (fork() == 0) {
        execvp(words[1], words + 1);
        err(127, "%s", words[1]);
    }
    pthread_t server;
    int status;
    if (pthread_create(&server, NULL, serve, NULL) || wait(&status) < 0) errx(2, "cannot start");
    return WIFEXITED(status) ? WEXITSTATUS(status) : 1;
}
