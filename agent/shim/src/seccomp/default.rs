//! The `RuntimeDefault` profile.
//!
//! Which calls are allowed follows what container runtimes agreed on:
//! everything that affects only the caller, and the rest by capability.

use super::filter::{ALLOW, Condition, Operator, Policy, Rule, errno};
use crate::caps::Caps;

/// Allowed to every container.
const ALWAYS: &str = "
    accept accept4 access adjtimex alarm arch_prctl bind brk cachestat capget capset chdir chmod
    chown clock_adjtime clock_getres clock_gettime clock_nanosleep close close_range connect
    copy_file_range creat dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old
    epoll_pwait epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 execve execveat exit
    exit_group faccessat faccessat2 fadvise64 fallocate fanotify_mark fchdir fchmod fchmodat
    fchmodat2 fchown fchownat fcntl fdatasync fgetxattr flistxattr flock fork fremovexattr
    fsetxattr fstat fstatfs fsync ftruncate futex futex_requeue futex_wait futex_waitv futex_wake
    futimesat get_mempolicy get_robust_list get_thread_area getcpu getcwd getdents getdents64
    getegid geteuid getgid getgroups getitimer getpeername getpgid getpgrp getpid getppid
    getpriority getrandom getresgid getresuid getrlimit getrusage getsid getsockname getsockopt
    gettid gettimeofday getuid getxattr getxattrat inotify_add_watch inotify_init inotify_init1
    inotify_rm_watch io_cancel io_destroy io_getevents io_pgetevents io_setup io_submit ioctl
    ioprio_get ioprio_set kill landlock_add_rule landlock_create_ruleset landlock_restrict_self
    lchown lgetxattr link linkat listen listxattr listxattrat llistxattr lremovexattr lseek
    lsetxattr lstat madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mkdir
    mkdirat mknod mknodat mlock mlock2 mlockall mmap modify_ldt mprotect mq_getsetattr mq_notify
    mq_open mq_timedreceive mq_timedsend mq_unlink mremap mseal msgctl msgget msgrcv msgsnd msync
    munlock munlockall munmap name_to_handle_at nanosleep newfstatat open openat openat2 pause
    pidfd_open pidfd_send_signal pipe pipe2 pkey_alloc pkey_free pkey_mprotect poll ppoll prctl
    pread64 preadv preadv2 prlimit64 process_mrelease process_vm_readv process_vm_writev pselect6
    ptrace pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv recvfrom recvmmsg
    recvmsg remap_file_pages removexattr removexattrat rename renameat renameat2 restart_syscall
    rmdir rseq rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn
    rt_sigsuspend rt_sigtimedwait rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min
    sched_getaffinity sched_getattr sched_getparam sched_getscheduler sched_rr_get_interval
    sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield seccomp select
    semctl semget semop semtimedop sendfile sendmmsg sendmsg sendto set_robust_list
    set_thread_area set_tid_address setfsgid setfsuid setgid setgroups setitimer setpgid
    setpriority setregid setresgid setresuid setreuid setrlimit setsid setsockopt setuid setxattr
    setxattrat shmat shmctl shmdt shmget shutdown sigaltstack signalfd signalfd4 socketpair splice
    stat statfs statx symlink symlinkat sync sync_file_range syncfs sysinfo tee tgkill time
    timer_create timer_delete timer_getoverrun timer_gettime timer_settime timerfd_create
    timerfd_gettime timerfd_settime times tkill truncate umask uname unlink unlinkat utime
    utimensat utimes vfork vmsplice wait4 waitid write writev";

/// Their variants on 32-bit processors.
const ALWAYS_32: &str = "
    _llseek _newselect chown32 clock_adjtime64 clock_getres_time64 clock_gettime64
    clock_nanosleep_time64 fadvise64_64 fchown32 fcntl64 fstat64 fstatat64 fstatfs64 ftruncate64
    futex_time64 getegid32 geteuid32 getgid32 getgroups32 getresgid32 getresuid32 getuid32
    io_pgetevents_time64 ipc lchown32 lstat64 mmap2 mq_timedreceive_time64 mq_timedsend_time64
    ppoll_time64 pselect6_time64 recvmmsg_time64 rt_sigtimedwait_time64
    sched_rr_get_interval_time64 semtimedop_time64 sendfile64 setfsgid32 setfsuid32 setgid32
    setgroups32 setregid32 setresgid32 setresuid32 setreuid32 setuid32 sigprocmask sigreturn
    socketcall stat64 statfs64 timer_gettime64 timer_settime64 timerfd_gettime64 timerfd_settime64
    truncate64 ugetrlimit utimensat_time64 waitpid";

/// Allowed to containers with a capability.
const WITH_CAPABILITY: [(&str, &str); 14] = [
    ("BPF", "bpf"),
    ("DAC_READ_SEARCH", "open_by_handle_at"),
    ("PERFMON", "perf_event_open"),
    ("SYSLOG", "syslog"),
    (
        "SYS_ADMIN",
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie mount
         mount_setattr move_mount open_tree perf_event_open quotactl quotactl_fd setdomainname
         sethostname setns syslog umount umount2 unshare",
    ),
    ("SYS_BOOT", "reboot"),
    ("SYS_CHROOT", "chroot"),
    ("SYS_MODULE", "delete_module finit_module init_module"),
    (
        "SYS_NICE",
        "mbind set_mempolicy set_mempolicy_home_node migrate_pages move_pages",
    ),
    ("SYS_PACCT", "acct"),
    ("SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("SYS_RAWIO", "iopl ioperm"),
    (
        "SYS_TIME",
        "settimeofday stime clock_settime clock_settime64",
    ),
    ("SYS_TTY_CONFIG", "vhangup"),
];

/// Everything not listed fails with EPERM. clone3 fails with ENOSYS, so that C
/// libraries fall back to clone, whose flags a filter can see.
pub(super) fn policy(caps: Caps) -> Policy<'static> {
    const NAMESPACES: u64 = 0x7E02_0000;
    const AF_VSOCK: u64 = 40;
    const INT: u64 = 0xffff_ffff;
    let granted = WITH_CAPABILITY
        .into_iter()
        .filter(|(capability, _)| caps.contains(capability));
    let mut rules: Vec<Rule<'_>> = [ALWAYS, ALWAYS_32]
        .into_iter()
        .chain(granted.map(|(_, names)| names))
        .flat_map(str::split_whitespace)
        .map(|name| Rule::always(name, ALLOW))
        .collect();
    let allow_if = |name, operator, mask, value| Rule {
        name,
        action: ALLOW,
        conditions: vec![Condition {
            index: 0,
            operator,
            mask,
            value,
        }],
    };
    if !caps.contains("SYS_ADMIN") {
        rules.push(allow_if("clone", Operator::Equal, NAMESPACES, 0));
        rules.push(Rule::always("clone3", errno(libc::ENOSYS)));
    }
    rules.push(allow_if("socket", Operator::NotEqual, INT, AF_VSOCK));
    for persona in [0, 0x8, 0x2_0000, 0x2_0008, INT] {
        rules.push(allow_if("personality", Operator::Equal, INT, persona));
    }
    Policy {
        default: errno(libc::EPERM),
        rules,
        compat: true,
    }
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::super::abi::{COMPAT, NATIVE};
    use super::super::filter::tests::run;
    use super::*;

    #[test]
    fn every_name_is_a_system_call() {
        for rule in policy(Caps::ALL).rules {
            let abis = [NATIVE, COMPAT.unwrap()];
            let known = abis.iter().any(|abi| (abi.number)(rule.name).is_some());
            assert!(known, "{}", rule.name);
        }
    }

    #[test]
    fn both_abis_get_the_same_answers() {
        let plain = policy(Caps::of(false, &[], &[]).unwrap()).compile();
        let admin = policy(Caps::ALL).compile();
        let (denied, absent) = (errno(libc::EPERM), errno(libc::ENOSYS));
        for abi in [NATIVE, COMPAT.unwrap()] {
            for (name, argument, expected) in [
                ("read", 0, [ALLOW; 2]),
                ("mount", 0, [denied, ALLOW]),
                ("io_uring_setup", 0, [denied; 2]),
                ("clone", 0x11, [ALLOW; 2]),
                ("clone", 0x1000_0011, [denied, ALLOW]),
                ("clone3", 0, [absent, ALLOW]),
                ("socket", 2, [ALLOW; 2]),
                ("socket", 40, [denied; 2]),
                ("socket", (1 << 32) + 40, [denied; 2]),
                ("personality", 8, [ALLOW; 2]),
                ("personality", 0x4_0000, [denied; 2]),
                ("file_setattr", 0, [absent; 2]),
            ] {
                let number = (abi.number)(name).unwrap();
                let found =
                    [&plain, &admin].map(|code| run(code, abi.audit, number, [argument; 6]));
                assert_eq!(found, expected, "{name}({argument:#x})");
            }
        }
    }
}
