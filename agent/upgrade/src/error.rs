//! Why a step of an upgrade failed. The messages of a machine reach the command as text.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use pintle_util::text::bytes;

/// The result of a step.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure of the program that embeds this crate.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    /// A failure that may pass. The request may have taken effect.
    #[error("{0}")]
    Transient(String),
    /// The reason that a server or the machines gave.
    #[error("{0}")]
    Refused(String),
    /// A failure on this machine or of this file.
    #[error("{0}")]
    At(String, #[source] Box<Self>),
    #[error("failed to {0} {1}")]
    File(&'static str, PathBuf, #[source] io::Error),
    #[error("failed to {0}")]
    System(&'static str, #[source] io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Host(HostError),

    // The files of a release.
    #[error("invalid --sha256: expected one for each file")]
    ChecksumCount,
    #[error("more than one file is for {0}")]
    SameArchitecture(&'static str),
    #[error("expected a regular file")]
    NotRegular,
    #[error("invalid path: expected UTF-8")]
    PathEncoding,
    #[error(
        "invalid file: expected the binary pintle-VERSION-linux-ARCH, not an archive or a package; packages are installed later, before --finalize"
    )]
    NotElf,
    #[error("truncated: {0} of {1} bytes")]
    Truncated(u64, u64),
    #[error("invalid ELF machine {0}: expected x86-64 or arm64")]
    ElfMachine(u64),
    #[error("invalid checksum {0}: expected {1}; the file is damaged or was modified")]
    Checksum(String, String),
    #[error("failed to read SHA256SUMS beside it; put the release's there, or pass --sha256")]
    NoChecksums(#[source] Box<Self>),
    #[error("SHA256SUMS has no entry of this name")]
    NotListed,
    #[error("invalid --key: expected a minisign public key or its file")]
    Key(#[source] minisign_verify::Error),
    #[error("failed to verify SHA256SUMS.minisig")]
    Signature(#[source] HostError),

    // A binary.
    #[error("invalid binary: expected Pintle 0.3.0 or later that runs on this machine")]
    NotPintle(#[source] Box<Self>),
    #[error("invalid upgrade from {0} to {1}: expected the same minor version or the next")]
    Skew(String, String),
    #[error(
        "{to} would write version {then} of the format `{name}` before --finalize, and {from} uses version {now}, so a rollback would fail"
    )]
    Format {
        name: String,
        from: String,
        to: String,
        now: u64,
        then: u64,
    },
    #[error("{0} would not start again")]
    Settings(PathBuf, #[source] Box<Self>),
    #[error("{0} did not exit")]
    Hung(PathBuf, #[source] tokio::time::error::Elapsed),
    #[error("{0}: {1:.500}")]
    Exited(ExitStatus, String),

    // A machine.
    #[error("unsupported upgrade request")]
    Request(#[source] serde_json::Error),
    #[error("another upgrade is not finalized")]
    Busy,
    #[error("the node runs {0}, which was replaced or removed; restart Pintle there first")]
    Replaced(PathBuf),
    #[error("failed to store {0}")]
    Receive(PathBuf, #[source] Box<Self>),
    #[error("not enough space in {dir}: {} free, {} needed", bytes(*.free), bytes(*.needed))]
    Space {
        dir: PathBuf,
        free: u64,
        needed: u64,
    },
    #[error("it has grown")]
    Grown,
    #[error("the received binary is incomplete or differs from the verified one")]
    Incomplete,
    #[error("the binary is no longer staged")]
    Unstaged,
    #[error("{0} is corrupt")]
    Corrupt(PathBuf),
    #[error("{0} belongs to the package manager")]
    Packaged(PathBuf),
    #[error("failed to query {0}: {1}")]
    Query(String, String),
    #[error("{0} is read-only")]
    ReadOnly(PathBuf, #[source] nix::Error),
    #[error("{0} is a mount point")]
    MountPoint(PathBuf),
    #[error(
        "{0}; install {1} there yourself, such as with `apt install ./FILE.deb` or `dnf install ./FILE.rpm`"
    )]
    Irreplaceable(String, String),
    #[error("it did not respond for {0}")]
    Silent(String),
    #[error("it was not healthy after {0}: {1}")]
    Unhealthy(String, String),
    #[error("this machine has no upgrade to roll back")]
    NoLocalUpgrade,
    #[error("{0}; see `pintle upgrade --status` on a server")]
    Installed(String),

    // The cluster.
    #[error("the cluster has no machines")]
    NoMachines,
    #[error("invalid --skip {0}: expected the name of a worker")]
    Skip(String),
    #[error("first upgrade or delete the node {0}")]
    Behind(String, #[source] Box<Self>),
    #[error("the files are different releases: {0} and {1}")]
    MixedReleases(String, String),
    #[error("the binary was not staged")]
    NotStaged,
    #[error("failed to save a snapshot")]
    Snapshot(#[source] HostError),
    #[error("server {0} is not healthy")]
    Server(String, #[source] Box<Self>),
    #[error("it was rolled back")]
    RolledBack,
    #[error(
        "{0}\nsee that machine's log, then repeat the command or run `pintle upgrade --rollback`"
    )]
    Stopped(String),
    #[error("there is no upgrade to roll back")]
    NoUpgrade,
    #[error("too late for a rollback; finish with `pintle upgrade --finalize`")]
    Finalizing,
    #[error("{0} went back to {1}; repeat `pintle upgrade FILE` first")]
    WentBack(String, String),
}

impl Error {
    /// Whether a later attempt may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::At(_, cause) | Self::Server(_, cause) => cause.is_transient(),
            other => matches!(other, Self::Transient(_)),
        }
    }

    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File(action, path.to_owned(), source)
    }

    pub(crate) fn at(self, place: &str) -> Self {
        Self::At(place.to_owned(), self.into())
    }
}

pub(crate) fn ensure(holds: bool, otherwise: Error) -> Result<()> {
    if holds { Ok(()) } else { Err(otherwise) }
}
