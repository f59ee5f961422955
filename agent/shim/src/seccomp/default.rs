//! The `RuntimeDefault` profile.
//!
//! It allows what containerd 2.4.2's does (`contrib/seccomp`): calls that affect only the caller, and
//! others by capability.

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
    futimesat get_robust_list get_thread_area getcpu getcwd getdents getdents64 getegid geteuid
    getgid getgroups getitimer getpeername getpgid getpgrp getpid getppid getpriority getrandom
    getresgid getresuid getrlimit getrusage getsid getsockname getsockopt gettid gettimeofday
    getuid getxattr getxattrat inotify_add_watch inotify_init inotify_init1 inotify_rm_watch
    io_cancel io_destroy io_getevents io_pgetevents io_setup io_submit ioctl ioprio_get ioprio_set
    kill landlock_add_rule landlock_create_ruleset landlock_restrict_self lchown lgetxattr link
    linkat listen listmount listxattr listxattrat llistxattr lremovexattr lseek lsetxattr
    lsm_get_self_attr lsm_list_modules lsm_set_self_attr lstat madvise map_shadow_stack membarrier
    memfd_create memfd_secret mincore mkdir mkdirat mknod mknodat mlock mlock2 mlockall mmap
    modify_ldt mprotect mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink
    mremap mseal msgctl msgget msgrcv msgsnd msync munlock munlockall munmap name_to_handle_at
    nanosleep newfstatat open openat openat2 pause pidfd_open pidfd_send_signal pipe pipe2
    pkey_alloc pkey_free pkey_mprotect poll ppoll prctl pread64 preadv preadv2 prlimit64
    process_mrelease process_vm_readv process_vm_writev pselect6 ptrace pwrite64 pwritev pwritev2
    read readahead readlink readlinkat readv recvfrom recvmmsg recvmsg remap_file_pages
    removexattr removexattrat rename renameat renameat2 restart_syscall rmdir rseq rt_sigaction
    rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait
    rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min sched_getaffinity
    sched_getattr sched_getparam sched_getscheduler sched_rr_get_interval sched_setaffinity
    sched_setattr sched_setparam sched_setscheduler sched_yield seccomp select semctl semget semop
    semtimedop sendfile sendmmsg sendmsg sendto set_robust_list set_thread_area set_tid_address
    setfsgid setfsuid setgid setgroups setitimer setpgid setpriority setregid setresgid setresuid
    setreuid setrlimit setsid setsockopt setuid setxattr setxattrat shmat shmctl shmdt shmget
    shutdown sigaltstack signalfd signalfd4 socketpair splice stat statfs statmount statx symlink
    symlinkat sync sync_file_range syncfs sysinfo tee tgkill time timer_create timer_delete
    timer_getoverrun timer_gettime timer_settime timerfd_create timerfd_gettime timerfd_settime
    times tkill truncate umask uname unlink unlinkat uretprobe utime utimensat utimes vfork
    vmsplice wait4 waitid write writev";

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

/// Calls that only 32-bit Arm has.
const ALWAYS_ARM: &str =
    "arm_fadvise64_64 arm_sync_file_range breakpoint cacheflush recv send set_tls";

/// Calls that only RISC-V has.
const ALWAYS_RISCV: &str = "riscv_flush_icache riscv_hwprobe";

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
        "get_mempolicy mbind set_mempolicy set_mempolicy_home_node",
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

/// All that [`policy`] reads of a set of capabilities.
pub(super) type Grants = [bool; WITH_CAPABILITY.len()];

pub(super) fn grants(caps: Caps) -> Grants {
    WITH_CAPABILITY.map(|(capability, _)| caps.contains(capability))
}

/// Everything not listed fails with EPERM. clone3 fails with ENOSYS, so that C
/// libraries fall back to clone, whose flags a filter can see.
pub(super) fn policy(caps: Caps) -> Policy<'static> {
    const NAMESPACES: u64 = 0x7E02_0000;
    const AF_ALG: u64 = 38;
    const AF_VSOCK: u64 = 40;
    const AF_MCTP: u64 = 45;
    let granted = WITH_CAPABILITY
        .into_iter()
        .filter(|(capability, _)| caps.contains(capability));
    let mut rules: Vec<Rule<'_>> = [ALWAYS, ALWAYS_32, ALWAYS_ARM]
        .into_iter()
        .chain(cfg!(target_arch = "riscv64").then_some(ALWAYS_RISCV))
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
    // The kernel ignores the upper half of these arguments, so no rule may match a value with one.
    rules.push(allow_if("socket", Operator::Less, u64::MAX, AF_ALG));
    for family in (AF_ALG + 1..=AF_MCTP).filter(|family| *family != AF_VSOCK) {
        rules.push(allow_if("socket", Operator::Equal, u64::MAX, family));
    }
    for persona in [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff] {
        rules.push(allow_if("personality", Operator::Equal, u64::MAX, persona));
    }
    Policy {
        default: errno(libc::EPERM),
        rules,
        compat: true,
    }
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::super::abi::{ARM, ARM_PRIVATE, COMPAT, NATIVE};
    use super::super::filter::tests::run;
    use super::*;

    #[test]
    fn every_name_is_a_system_call() {
        for rule in policy(Caps::ALL).rules {
            let abis = [NATIVE, COMPAT.unwrap(), ARM];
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

    /// The calls of both ABIs that containerd allows with no set of capabilities.
    const NEVER: &str = "
        _sysctl add_key afs_syscall bdflush break create_module file_getattr file_setattr ftime
        get_kernel_syms getpmsg gtty idle io_uring_enter io_uring_register io_uring_setup
        kexec_file_load kexec_load keyctl lock migrate_pages move_pages mpx nfsservctl nice
        oldfstat oldlstat oldolduname oldstat olduname open_tree_attr pivot_root prof profil
        putpmsg query_module readdir request_key security sgetmask sigaction signal sigpending
        sigsuspend ssetmask stty swapoff swapon sysfs tuxcall ulimit uprobe uselib userfaultfd
        ustat vm86 vm86old vserver";

    #[test]
    fn exactly_the_calls_that_containerd_denies_are_denied() {
        let native: Vec<_> = syscalls::Sysno::iter().map(|it| it.name()).collect();
        let compat: Vec<_> = syscalls::x86::Sysno::iter().map(|it| it.name()).collect();
        let lists = |list: &str, name| list.split_whitespace().any(|it| it == name);
        for (capability, granted) in WITH_CAPABILITY.into_iter().chain([("NET_ADMIN", "")]) {
            let caps = Caps::of(false, &[capability.to_owned()], &["ALL".to_owned()]);
            let code = policy(caps.unwrap()).compile();
            for (abi, names) in [(NATIVE, &native), (COMPAT.unwrap(), &compat)] {
                for &name in names {
                    let action = run(&code, abi.audit, (abi.number)(name).unwrap(), [0; 6]);
                    let name = name.trim_start_matches("r#");
                    let is_gated =
                        name != "clone" && WITH_CAPABILITY.iter().any(|it| lists(it.1, name));
                    let expected = !lists(NEVER, name) && (!is_gated || lists(granted, name));
                    assert_eq!(action == ALLOW, expected, "{name} with {capability}");
                }
            }
        }
    }

    #[test]
    fn arm_gets_the_same_calls_and_its_private_ones() {
        let code = policy(Caps::ALL).section(ARM);
        let action = |number| run(&code, ARM.audit, number, [0; 6]);
        for call in syscalls::arm::Sysno::iter() {
            let name = call.name();
            let is_denied =
                name.starts_with("pciconfig_") || NEVER.split_whitespace().any(|it| it == name);
            assert_eq!(action(call as u32) != ALLOW, is_denied, "{name}");
        }
        let (denied, absent) = (errno(libc::EPERM), errno(libc::ENOSYS));
        let private = [0, 1, 2, 3, 5, 6].map(|it| action(ARM_PRIVATE + it));
        assert_eq!(private, [absent, ALLOW, ALLOW, denied, ALLOW, absent]);
        assert_eq!(action(600), absent);
    }

    #[test]
    fn socket_families_are_filtered_whatever_the_upper_bits() {
        let code = policy(Caps::ALL).compile();
        for abi in [NATIVE, COMPAT.unwrap()] {
            let socket = (abi.number)("socket").unwrap();
            for family in (0..64).chain([0xffff_ffff]) {
                for upper in [0, 1 << 32, u64::MAX << 32] {
                    let is_allowed =
                        matches!(family, 0..=37 | 39 | 41..=45) && upper & abi.argument_mask == 0;
                    let expected = if is_allowed {
                        ALLOW
                    } else {
                        errno(libc::EPERM)
                    };
                    let action = run(&code, abi.audit, socket, [upper | family; 6]);
                    assert_eq!(action, expected, "{:#x}", upper | family);
                }
            }
        }
    }
}
