//! The part of `bench compare` that starts nodes, on the machine that `bench journey` uses.

use std::path::Path;

use anyhow::Result;

use super::boot;
use crate::bench::round::Better::Lower;
use crate::bench::round::Round;
use crate::single::Contender;

pub(in crate::bench) fn start(workspace: &Path, round: &mut Round) -> Result<()> {
    let contenders = round.binaries.clone().map(Contender::Pintle);
    let metrics = [
        ("empty machine to Ready (ms)", Lower),
        ("restart to Ready (ms)", Lower),
    ];
    round.measure("start", metrics, 1, |at, _| {
        let (mut node, first) = boot(workspace, &contenders[at])?;
        Ok([first, node.restart()?].map(|took| 1000.0 * took.as_secs_f64()))
    })
}
