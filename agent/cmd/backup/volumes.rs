//! The volumes in `pintle backup restore`.

use std::io::{Write, stdout};

use anyhow::Result;
use clap::Args;
use pintle_control_plane::backup::{Backup, BackupConfig};
use pintle_control_plane::impact::{self, Action, Location, State};
use pintle_control_plane::volume_backups::{Replacements, Volume};

use crate::table;

/// The nodes whose machines are lost.
#[derive(Debug, Args)]
pub(crate) struct Lost {
    /// Give a node, with its labels and volumes, to the machine that joins as NEW [default: OLD]; repeatable
    #[arg(long, value_name = "OLD[=NEW]", value_delimiter = ',')]
    replace: Vec<String>,
    /// Replace every node; those without --replace keep their names
    #[arg(long)]
    replace_all: bool,
}

impl Lost {
    pub(super) fn replacements(&self) -> Replacements {
        let pairs = self
            .replace
            .iter()
            .map(|it| it.split_once('=').unwrap_or((it, it)));
        Replacements {
            all: self.replace_all,
            names: pairs
                .map(|(old, new)| (old.to_owned(), new.to_owned()))
                .collect(),
        }
    }
}

/// Names the volumes that `--replace` gives to another machine, although the backup lacks their data.
pub(super) fn stranded(volumes: &[Volume]) -> Vec<String> {
    let mut lines = Vec::new();
    for volume in volumes
        .iter()
        .filter(|it| it.is_replaced && it.saved.is_none())
    {
        let volumes = vec![impact::Volume {
            name: volume.name.clone(),
            claim: volume.claim.clone(),
            location: Location::BuiltIn(volume.node.clone()),
            ..impact::Volume::default()
        }];
        let state = State {
            volumes,
            ..State::default()
        };
        lines.extend(impact::assess(&state, Action::Replace(&volume.node)).lines());
    }
    lines
}

/// Says what becomes of the volumes of a restored backup.
pub(super) fn show(config: &BackupConfig, backup: &Backup, volumes: &[Volume]) -> Result<()> {
    if volumes.is_empty() {
        return Ok(());
    }
    let mut rows = vec![["VOLUME", "CLAIM", "NODE", "BACKUP"].map(str::to_owned)];
    for volume in volumes {
        let state = volume.saved.as_ref().map(|saved| {
            match config.restic_named(&backup.cluster, &saved.repository) {
                Ok(_) => format!("{:.0}", saved.time),
                Err(error) => error.to_string(),
            }
        });
        let [claim, state] =
            [volume.claim.clone(), state].map(|it| it.unwrap_or_else(|| "<none>".to_owned()));
        rows.push([
            volume.name.clone(),
            claim,
            volume.node.escape_debug().to_string(),
            state,
        ]);
    }
    writeln!(
        stdout(),
        "\nA node that lacks a volume's data fetches its backup once it has joined under the name below \
         (see --replace). Without data, the volume's pods do not start."
    )?;
    table::print(&rows)
}
