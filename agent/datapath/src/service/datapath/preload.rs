//! Runs the verifier beside a server's start, on a bpffs without a mount point. Until the load is adopted the host has
//! nothing of it, so a start that is refused or killed leaves nothing.
//!
//! The programs of the host come first. The data path opens with those, and the pod network is set up while the verifier
//! checks the programs of pods.

use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use pintle_ebpf_abi::program;
use pintle_util::error::chain;

use super::load::Parameters;
use super::{DataPath, DataPathError, ServiceConfig, bpffs, hook, pins, probe, reuse, verify};
use crate::sys::sched;

/// Together they are [`verify::CLASSIFIERS`].
const OF_HOST: [&str; 2] = [program::UPLINK_INGRESS, program::UPLINK_EGRESS];
const OF_PODS: [&str; 3] = [
    program::POD_EGRESS,
    program::POD_INGRESS,
    program::POD_ANSWERS,
];

/// A load that runs in the background.
#[derive(Debug)]
pub struct Preload {
    parameters: Parameters,
    bpffs: Arc<bpffs::Private>,
    has_host_programs: mpsc::Receiver<()>,
    thread: JoinHandle<Result<(), DataPathError>>,
}

impl Preload {
    /// `None` if the instance has pins, since programs must use the maps that it already has.
    pub fn start(config: &ServiceConfig) -> Option<Self> {
        if config.bpffs_dir.exists() {
            return None;
        }
        let parameters = Parameters::of(config);
        let bpffs = Arc::new(bpffs::Private::new().ok()?);
        let (halfway, has_host_programs) = mpsc::channel();
        let (wanted, private) = (parameters.clone(), bpffs.clone());
        let load = move || {
            if let Err(error) = sched::yield_to_wakeups() {
                tracing::debug!(%error, "failed to lengthen the verifier's time slice");
            }
            let directory = private.directory();
            let object = probe::object()?;
            let mut ebpf = wanted.load(&directory, &object, &OF_HOST)?;
            if halfway.send(()).is_err() {
                return Ok(());
            }
            verify::load(&mut ebpf, &OF_PODS, || Ok(()))?;
            wanted.pinned(&directory, &OF_PODS, &object).add(&mut ebpf)
        };
        let thread = thread::Builder::new().name("bpf-load".to_owned());
        Some(Self {
            parameters,
            bpffs,
            has_host_programs,
            thread: thread.spawn(load).ok()?,
        })
    }

    /// Waits for the programs of the host, and opens the data path. Returns the load if it has to be [finished](Self::finish).
    /// If it has failed or is for other settings, an ordinary load decides.
    pub(in crate::service) fn open(
        self,
        config: &ServiceConfig,
    ) -> Result<(DataPath, Option<Self>), DataPathError> {
        let is_loaded = self.has_host_programs.recv().is_ok();
        if !is_loaded || self.parameters != Parameters::of(config) || config.bpffs_dir.exists() {
            if let Err(error) = join(self.thread) {
                tracing::debug!(error = chain(&error), "failed to preload the BPF programs");
            }
            return Ok((DataPath::open(config)?, None));
        }
        bpffs::mount_for(&config.bpffs_dir)?;
        pins::copy(&self.bpffs.directory(), &config.bpffs_dir)?;
        let data_path = DataPath::open_with(config, hook::has_tcx(), &probe::object()?, &OF_HOST)?;
        Ok((data_path, Some(self)))
    }

    /// Waits for the programs of pods, and gives them to the data path.
    pub(in crate::service) fn finish(self, data_path: &DataPath) -> Result<(), DataPathError> {
        join(self.thread)?;
        let bpffs_dir = data_path.bpffs_dir();
        let from = self.bpffs.directory().join(reuse::DIRECTORY);
        pins::copy(&from, &bpffs_dir.join(reuse::DIRECTORY))?;
        let programs = self
            .parameters
            .pinned(bpffs_dir, &OF_PODS, &probe::object()?);
        programs.open(&mut data_path.inner.loaded.lock().ebpf)
    }
}

fn join<T>(thread: JoinHandle<T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
