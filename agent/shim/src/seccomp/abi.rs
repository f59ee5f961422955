//! The system call ABIs of this processor, and their calls by name.

/// One way to enter the kernel.
#[derive(Clone, Copy)]
pub(super) struct Abi {
    /// `AUDIT_ARCH_*`, as a filter sees it.
    pub(super) audit: u32,
    /// The bits of an argument that the kernel uses.
    pub(super) argument_mask: u64,
    /// The number of a call, if this ABI has it.
    pub(super) number: fn(&str) -> Option<u32>,
}

#[cfg(target_arch = "x86_64")]
const NATIVE_AUDIT: u32 = 0xC000_003E;
#[cfg(target_arch = "aarch64")]
const NATIVE_AUDIT: u32 = 0xC000_00B7;
#[cfg(target_arch = "riscv64")]
const NATIVE_AUDIT: u32 = 0xC000_00F3;

/// The ABI of this program.
pub(super) const NATIVE: Abi = Abi {
    audit: NATIVE_AUDIT,
    argument_mask: u64::MAX,
    number: |name| {
        let find = |name: &str| name.parse::<syscalls::Sysno>().ok();
        // The kernel's generic table has another name for this call.
        let call = find(name).or_else(|| find("fstatat").filter(|_| name == "newfstatat"))?;
        u32::try_from(call.id()).ok()
    },
};

const I386: Abi = Abi {
    audit: 0x4000_0003,
    argument_mask: 0xffff_ffff,
    number: |name| u32::try_from(name.parse::<syscalls::x86::Sysno>().ok()?.id()).ok(),
};

/// `__ARM_NR_BASE`. The calls above it are not in the kernel's table; every C library needs `set_tls`.
pub(super) const ARM_PRIVATE: u32 = 0xf_0000;

pub(super) const ARM: Abi = Abi {
    audit: 0x4000_0028,
    argument_mask: 0xffff_ffff,
    number: |name| match name {
        "breakpoint" => Some(ARM_PRIVATE + 1),
        "cacheflush" => Some(ARM_PRIVATE + 2),
        "set_tls" => Some(ARM_PRIVATE + 5),
        "get_tls" => Some(ARM_PRIVATE + 6),
        "sync_file_range2" => Some(syscalls::arm::Sysno::arm_sync_file_range as u32),
        _ => u32::try_from(name.parse::<syscalls::arm::Sysno>().ok()?.id()).ok(),
    },
};

/// The ABI of 32-bit programs.
pub(super) const COMPAT: Option<Abi> = if cfg!(target_arch = "x86_64") {
    Some(I386)
} else if cfg!(target_arch = "aarch64") {
    Some(ARM)
} else {
    None
};

/// Its name in a profile.
pub(super) const COMPAT_NAME: &str = if cfg!(target_arch = "aarch64") {
    "SCMP_ARCH_ARM"
} else {
    "SCMP_ARCH_X86"
};

/// The first argument with which a 32-bit program makes a call through a multiplexer
/// (`linux/net.h`, `linux/ipc.h`).
pub(super) fn multiplexed(multiplexer: &str, name: &str) -> Option<u64> {
    const CALLS: [(&str, u64, &str); 4] = [
        (
            "socketcall",
            1,
            "socket bind connect listen accept getsockname getpeername socketpair send recv sendto
             recvfrom shutdown setsockopt getsockopt sendmsg recvmsg accept4 recvmmsg sendmmsg",
        ),
        ("ipc", 1, "semop semget semctl semtimedop"),
        ("ipc", 11, "msgsnd msgrcv msgget msgctl"),
        ("ipc", 21, "shmat shmdt shmget shmctl"),
    ];
    let mut lists = CALLS.into_iter().filter(|list| list.0 == multiplexer);
    lists.find_map(|(_, first, names)| {
        let mut numbered = names.split_whitespace().zip(first..);
        let (_, number) = numbered.find(|(known, _)| *known == name)?;
        Some(number)
    })
}
