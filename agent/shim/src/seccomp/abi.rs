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

/// The ABI of 32-bit programs, on x86-64.
pub(super) const COMPAT: Option<Abi> = if cfg!(target_arch = "x86_64") {
    Some(Abi {
        audit: 0x4000_0003,
        argument_mask: 0xffff_ffff,
        number: |name| u32::try_from(name.parse::<syscalls::x86::Sysno>().ok()?.id()).ok(),
    })
} else {
    None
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
