//! The usage figures of a cgroup or of the host.

/// Usage of one cgroup, or of the host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Usage {
    /// When the CPU time was read, in nanoseconds since the epoch.
    pub timestamp: i64,
    /// CPU.
    pub cpu: Cpu,
    /// Memory.
    pub memory: Memory,
    /// Block I/O.
    pub io: Io,
    /// Number of processes.
    pub processes: Option<u64>,
    /// Number of threads.
    pub threads: Option<u64>,
    /// The limit of `threads`.
    pub thread_limit: Option<u64>,
}

/// The tasks of a cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tasks {
    /// The IDs of its live processes.
    pub pids: Vec<u32>,
    /// Number of threads. With the pids controller it includes zombies (cAdvisor's `setThreadsStats`).
    pub threads: u64,
}

/// CPU time since the cgroup was created.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cpu {
    /// In user and kernel mode.
    pub usage_nanos: Option<u64>,
    /// In user mode.
    pub user_nanos: Option<u64>,
    /// In kernel mode.
    pub system_nanos: Option<u64>,
    /// The limit: microseconds of CPU time per period.
    pub quota: Option<u64>,
    /// The period in microseconds.
    pub period: Option<u64>,
    /// `cpu.weight`.
    pub weight: Option<u64>,
    /// Elapsed periods of the limit.
    pub periods: Option<u64>,
    /// Periods with throttling.
    pub throttled_periods: Option<u64>,
    /// Time spent throttled.
    pub throttled_nanos: Option<u64>,
    /// Waiting for a CPU.
    pub pressure: Option<Pressure>,
}

/// Memory, in bytes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Memory {
    /// All that is charged, including the page cache.
    pub usage: Option<u64>,
    /// `usage` less inactive file pages. Without the memory controller, the proportional set size (PSS).
    pub working_set: Option<u64>,
    /// Anonymous memory.
    pub rss: Option<u64>,
    /// Page cache.
    pub cache: Option<u64>,
    /// Page cache on the active list.
    pub active_file: Option<u64>,
    /// Page cache on the inactive list.
    pub inactive_file: Option<u64>,
    /// Mapped files.
    pub mapped_file: Option<u64>,
    /// Swap in use.
    pub swap: Option<u64>,
    /// The limit; for the host, its memory.
    pub limit: Option<u64>,
    /// The limit of `swap`; for the host, its swap space.
    pub swap_limit: Option<u64>,
    /// Protected from reclaim.
    pub reservation: Option<u64>,
    /// The highest `usage`.
    pub peak: Option<u64>,
    /// Number of page faults.
    pub page_faults: Option<u64>,
    /// Number of major page faults.
    pub major_page_faults: Option<u64>,
    /// Number of processes killed by the OOM killer.
    pub oom_kills: Option<u64>,
    /// Waiting for memory.
    pub pressure: Option<Pressure>,
}

impl Memory {
    /// The limit less the working set.
    pub fn available(&self) -> Option<u64> {
        Some(self.limit?.saturating_sub(self.working_set?))
    }

    /// The swap limit less the swap in use (`cadvisorInfoToSwapStats`).
    pub fn swap_available(&self) -> Option<u64> {
        Some(self.swap_limit?.saturating_sub(self.swap?))
    }
}

/// Block I/O.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Io {
    /// The devices that were used.
    pub devices: Vec<BlockIo>,
    /// Waiting for I/O.
    pub pressure: Option<Pressure>,
}

/// I/O on one block device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BlockIo {
    /// Major device number.
    pub major: u32,
    /// Minor device number.
    pub minor: u32,
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// Pressure stall information (PSI).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Pressure {
    /// At least one task was stalled.
    pub some: Stall,
    /// All tasks were stalled.
    pub full: Stall,
}

/// Stalled time: its total, and its share in percent over 10, 60 and 300 seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Stall {
    /// In total.
    pub total_nanos: u64,
    /// Over 10 seconds.
    pub avg10: f64,
    /// Over 60 seconds.
    pub avg60: f64,
    /// Over 300 seconds.
    pub avg300: f64,
}
