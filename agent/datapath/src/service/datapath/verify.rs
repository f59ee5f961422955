//! Loads the programs that every node needs. The kernel's verifier takes about half of a node's start, so several threads
//! share the work.

use std::thread;

use aya::Ebpf;
use aya::programs::Program;
use parking_lot::Mutex;
use pintle_ebpf_abi::program;

use super::DataPathError;

/// With more, the largest program alone decides the time.
const MAX_THREADS: usize = 4;

/// The largest come first, so that the threads finish at about the same time.
pub(super) const CLASSIFIERS: [&str; 5] = [
    program::POD_EGRESS,
    program::UPLINK_INGRESS,
    program::POD_INGRESS,
    program::POD_ANSWERS,
    program::UPLINK_EGRESS,
];

/// Most unit tests use few classifiers, and load those at their first use.
pub(super) const AT_START: &[&str] = if cfg!(test) { &[] } else { &CLASSIFIERS };

/// These classifiers and the programs of the cgroup.
pub(super) fn with_cgroup(classifiers: &[&'static str]) -> Vec<&'static str> {
    [classifiers, &program::CGROUP].concat()
}

/// Loads these programs. `meanwhile` is for work that mostly waits.
pub(super) fn load(
    ebpf: &mut Ebpf,
    names: &[&'static str],
    meanwhile: impl FnOnce() -> Result<(), DataPathError>,
) -> Result<(), DataPathError> {
    let mut all: Vec<_> = ebpf.programs_mut().collect();
    let mut queue = Vec::new();
    for &name in names {
        let at = all.iter().position(|(other, _)| *other == name);
        let (_, program) = all.swap_remove(at.ok_or(DataPathError::Missing(name))?);
        queue.push((name, program));
    }
    let queue = Mutex::new(queue.into_iter());
    let work = || {
        let next = || queue.lock().next();
        std::iter::from_fn(next).try_for_each(|(name, program)| load_one(name, program))
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        // The others do the share of a thread that fails to start.
        let spawn = |_| thread::Builder::new().spawn_scoped(scope, work).ok();
        let others: Vec<_> = (0..cores.min(MAX_THREADS)).filter_map(spawn).collect();
        let mut result = meanwhile();
        if others.is_empty() {
            result = result.and_then(|()| work());
        }
        for other in others {
            let joined = other.join();
            result = result.and(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        result
    })
}

fn load_one(name: &'static str, program: &mut Program) -> Result<(), DataPathError> {
    let loaded = match program {
        Program::SchedClassifier(program) => program.load(),
        Program::CgroupSockAddr(program) => program.load(),
        Program::CgroupSock(program) => program.load(),
        _ => return Err(DataPathError::Missing(name)),
    };
    loaded.map_err(|source| DataPathError::LoadProgram {
        name,
        source: Box::new(source),
    })
}
