//! `pintle backup`. Only `now` needs a running server; the others access the destination directly.

mod volumes;

use std::fs::File;
use std::io::{IsTerminal, Write, stdin, stdout};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use pintle_control_plane::backup::{Backup, Keys, Repository};
use pintle_proto::admin::BackupRequest;
use serde_json::json;

use crate::flags::{Instance, Output};
use crate::{admin, config, snapshot, table};

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Create the key file for `backup.keyFile`, and print the key
    ///
    /// No backup can be restored without this key, so store it outside the cluster. On a terminal,
    /// the file is written only after you paste the stored key back. Copy the file to every server.
    Keygen {
        /// The file to create; it must not exist
        file: PathBuf,
    },
    /// Take a backup with this server's settings, read it back, and prune old ones
    Now {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// List the backups in the destination, oldest first
    List {
        #[command(flatten)]
        source: Source,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Download and decrypt a backup, and verify every byte, also of its volumes
    Verify {
        /// The backup's name [default: the newest]
        name: Option<String>,
        #[command(flatten)]
        source: Source,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Restore a backup, with this machine as the cluster's only server
    ///
    /// Verifies the backup, then works as `pintle snapshot restore` does. Stop all servers first.
    /// --data-dir must contain no cluster state. Once the cluster runs, each node restores the
    /// volumes whose data it lacks.
    Restore {
        /// The backup's name [default: the newest]
        name: Option<String>,
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        lost: volumes::Lost,
    },
}

/// Where to look for backups.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// Config file with the `backup` section [default: the settings of this machine's last start]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Cluster ID, if the destination has backups of several clusters
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

impl Source {
    fn find(&self, instance: &Instance, name: Option<&str>) -> Result<(Repository, Backup)> {
        let repository =
            Repository::open(&config::backup::load(instance, self.config.as_deref())?)?;
        let backup = repository.find(self.cluster.as_deref(), name)?;
        eprintln!(
            "reading {}, {}",
            repository.location(&backup),
            pintle_util::text::bytes(backup.bytes)
        );
        Ok((repository, backup))
    }
}

/// Runs a command. It blocks, so it takes the runtime instead of running on it.
pub(crate) fn run(
    instance: &Instance,
    command: BackupCommand,
    runtime: &tokio::runtime::Runtime,
) -> Result<()> {
    match command {
        BackupCommand::Keygen { file } => keygen(&file),
        BackupCommand::Now { output } => runtime.block_on(now(&instance.run_dir, output)),
        BackupCommand::List { source, output } => list(instance, &source, output),
        BackupCommand::Verify {
            name,
            source,
            output,
        } => {
            let (repository, backup) = source.find(instance, name.as_deref())?;
            snapshot::show(&repository.verify(&backup)?, output)?;
            volumes::verify(&repository, &backup)
        }
        BackupCommand::Restore { name, source, lost } => {
            let (repository, backup) = source.find(instance, name.as_deref())?;
            let extracted = repository.extract(&backup, &instance.data_dir)?;
            let mut found = Vec::new();
            snapshot::restore(
                &extracted.path(),
                &backup.name,
                &instance.data_dir,
                |state| {
                    found = runtime.block_on(lost.replacements().apply(state))?;
                    Ok(())
                },
            )?;
            volumes::show(repository.config(), &backup, &found)
        }
    }
}

fn keygen(path: &Path) -> Result<()> {
    let shown = path.display();
    // An interrupted run can leave an empty file.
    if path
        .metadata()
        .is_ok_and(|it| it.is_file() && it.len() == 0)
    {
        std::fs::remove_file(path).with_context(|| format!("failed to remove {shown}"))?;
    }
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let mut file = file.with_context(|| format!("failed to create {shown}"))?;
    let key = Keys::generate();
    eprintln!(
        "Store this key outside the cluster, such as in a password manager. No backup can be restored without it."
    );
    ensure!(
        writeln!(stdout(), "{key}").is_ok(),
        "failed to print the key; no key was written"
    );
    if stdin().is_terminal() && stdout().is_terminal() {
        eprint!("Paste the key from where you stored it: ");
        let mut pasted = String::new();
        stdin().read_line(&mut pasted)?;
        ensure!(pasted.trim() == key, "the keys differ; no key was written");
    }
    file.write_all(format!("{key}\n").as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| File::open(path.with_file_name("."))?.sync_all())
        .with_context(|| format!("failed to write {shown}"))?;
    eprintln!(
        "wrote key {} to {shown}; copy the file to every server",
        Keys::load(path)?.id()
    );
    Ok(())
}

async fn now(run_dir: &Path, output: Output) -> Result<()> {
    let mut client = admin::connect_running(run_dir).await?;
    let saved = client
        .backup(BackupRequest {})
        .await
        .map_err(admin::refused)?
        .into_inner();
    let text = match output {
        Output::Json => format!(
            "{:#}",
            json!({"name": saved.name, "location": saved.location, "bytes": saved.bytes})
        ),
        Output::Text => format!(
            "saved and verified {}, {}",
            saved.location,
            pintle_util::text::bytes(saved.bytes)
        ),
    };
    writeln!(stdout(), "{text}")?;
    ensure!(saved.errors.is_empty(), "{}", saved.errors.join("\n"));
    Ok(())
}

fn list(instance: &Instance, source: &Source, output: Output) -> Result<()> {
    let config = config::backup::load(instance, source.config.as_deref())?;
    let repository = Repository::open(&config)?;
    let backups = repository.list(source.cluster.as_deref())?;
    match output {
        Output::Json => {
            let items = backups.iter().map(|it| {
                json!({
                    "name": it.name, "created": it.time, "bytes": it.bytes,
                    "clusterId": it.cluster, "location": repository.location(it),
                })
            });
            table::print_json(&items.collect::<serde_json::Value>())
        }
        Output::Text if backups.is_empty() => {
            eprintln!(
                "no backups in {}; --config selects another destination",
                config.destination
            );
            Ok(())
        }
        Output::Text => {
            let mut rows = vec![["NAME", "CREATED", "SIZE", "CLUSTER"].map(str::to_owned)];
            rows.extend(backups.into_iter().map(|it| {
                [
                    it.name,
                    it.time.to_string(),
                    pintle_util::text::bytes(it.bytes),
                    it.cluster,
                ]
            }));
            table::print(&rows)
        }
    }
}
