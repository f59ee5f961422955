//! The clock of a seed, and its log of faults and verdicts.

use std::fmt::Display;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;

pub(crate) struct Timeline {
    seed: u64,
    started: Instant,
    file: File,
}

impl Timeline {
    pub(crate) fn create(seed: u64, file: &Path) -> Result<Self> {
        Ok(Self {
            seed,
            started: Instant::now(),
            file: File::create(file)?,
        })
    }

    /// All observations use this clock.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Prints and stores a line. It has the time of day in UTC too, as the nodes' logs do.
    pub(crate) fn note(&self, text: impl Display) {
        let utc = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs();
        let (hour, minute, second) = (utc / 3600 % 24, utc / 60 % 60, utc % 60);
        let line = format!(
            "{hour:02}:{minute:02}:{second:02} {:>6.1}s  {text}",
            self.now().as_secs_f64()
        );
        println!("seed {} {line}", self.seed);
        if let Err(error) = writeln!(&self.file, "{line}") {
            eprintln!("failed to write the timeline: {error}");
        }
    }
}
