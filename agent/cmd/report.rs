//! `pintle report`: writes the archive that a bug report needs.
//!
//! Each step has a deadline, and one that fails is listed in `missing.txt`. Secrets are kept out twice: settings, logs and
//! `why` are filtered at their source, and everything then passes the [`Redactor`].

mod archive;
mod cluster;
mod commands;
mod logs;
pub(crate) mod machine;
mod redact;
mod settings;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;

use self::archive::{Archive, Contents};
use self::machine::Process;
use self::redact::Redactor;
use crate::config::{InstanceRecord, Role};
use crate::duration;
use crate::flags::{DATA_DIR, Instance, RUN_DIR};

/// Write an archive for a bug report: versions, status, problems, logs and settings
///
/// It describes this machine, and also works while Pintle or the API is down: missing.txt lists what
/// could not be collected. It contains no Secrets, keys, tokens, passwords or application logs. It
/// does contain host names, addresses and object names, so read it before you publish it.
#[derive(Debug, Args)]
pub(crate) struct Report {
    /// The .tar.gz file to create; it must not exist [default: pintle-report-TIME.tar.gz]
    file: Option<PathBuf>,
    /// Config file [default: the running instance's, or /etc/pintle/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Log file [default: the journal, or the file that the instance logs to]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Kubeconfig for the cluster's problems and settings [default: this server's]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Time limit of each step
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse)]
    timeout: Duration,
}

/// The time limit of each step.
#[derive(Clone, Copy)]
struct Deadline(Duration);

impl Deadline {
    async fn run<T>(self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let outcome = pintle_progress::timeout(self.0, step).await;
        outcome.map_err(|_stalled| anyhow!("timed out after {:?}", self.0))?
    }

    /// For steps that read files: a stalled disk blocks the thread.
    async fn blocking<T: Send + 'static>(
        self,
        step: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(async { tokio::task::spawn_blocking(step).await? })
            .await
    }
}

/// Runs the command. It takes the runtime, whose threads may still be blocked at the end.
pub(crate) fn run(
    instance: Instance,
    args: &Report,
    runtime: tokio::runtime::Runtime,
) -> Result<()> {
    let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ");
    let name = format!("pintle-report-{time}");
    let default = PathBuf::from(format!("{name}.tar.gz"));
    let path = args.file.as_ref().unwrap_or(&default);
    let shown = path.display();
    ensure!(
        !args.timeout.is_zero(),
        "invalid --timeout: expected more than 0s"
    );
    ensure!(
        path.symlink_metadata().is_err(),
        "failed to create {shown}: it already exists"
    );
    let archive = runtime.block_on(Box::pin(collect(instance, args)));
    runtime.shutdown_background();
    archive
        .write(path, &name)
        .with_context(|| format!("failed to write {shown}"))?;
    for line in archive.missing() {
        eprintln!("not collected: {line}");
    }
    Ok(writeln!(std::io::stdout(), "{shown}")?)
}

async fn collect(mut instance: Instance, args: &Report) -> Archive {
    let deadline = Deadline(args.timeout);
    let run_dir = instance.run_dir.clone();
    let found = deadline.blocking(move || Ok(Process::find(&run_dir))).await;
    let process = found.ok().flatten();
    if let Some(process) = &process
        && instance.data_dir == Path::new(DATA_DIR)
    {
        instance.data_dir.clone_from(&process.data_dir);
    }
    let is_down = process.is_none();
    let Process {
        config,
        log,
        environment,
        ..
    } = process.unwrap_or_default();
    let is_default = instance.run_dir == Path::new(RUN_DIR);
    let config = args.config.clone().or(config);
    let config = config
        .or_else(|| (is_default && is_down).then(|| crate::config::source::DEFAULT_FILE.into()));
    let has_journal = is_default && crate::units::is_booted();
    let log = args.log.clone().or(log);
    let is_log_optional = has_journal && log.is_none();
    let log = log.unwrap_or_else(|| instance.data_dir.join("pintle.log"));

    let own = instance.clone();
    let (stored, config, host, log) = tokio::join!(
        deadline.blocking(move || InstanceRecord::load(&own)?.context("no instance has run here")),
        deadline.blocking(move || settings::read(config.as_deref())),
        deadline.blocking(|| Ok(machine::describe())),
        deadline.blocking(move || {
            let is_wanted = !is_log_optional || log.exists();
            is_wanted.then(|| logs::read(&log)).transpose()
        }),
    );
    let server = stored.as_ref().ok().filter(|it| it.role == Role::Server);
    let kubeconfig = args.kubeconfig.as_ref().or(server.map(|it| &it.kubeconfig));
    let kubeconfig = kubeconfig.map(PathBuf::as_path);
    let (outputs, journal, why, cluster) = tokio::join!(
        Box::pin(commands::all(&instance, server.is_some(), deadline)),
        deadline.run(async {
            if has_journal {
                commands::journal().await.map(Some)
            } else {
                Ok(None)
            }
        }),
        deadline.run(Box::pin(cluster::why(kubeconfig))),
        deadline.run(Box::pin(cluster::settings(kubeconfig))),
    );

    let stored = stored.and_then(|it| Ok(serde_json::to_value(it)?));
    let sources: Vec<_> = config.iter().chain(&stored).cloned().collect();
    let secrets = deadline.blocking(move || Ok(settings::secrets(&sources, &environment)));
    let mut archive;
    match secrets.await {
        Ok(secrets) => {
            archive = Archive::new(Redactor::new(&secrets));
            for (name, log) in [("pintle.log", log), ("journal.log", journal)] {
                if let Some(log) = log.transpose() {
                    archive.add(name, log.map(|it| Contents::Text(logs::filter(&it))));
                }
            }
        }
        Err(error) => {
            archive = Archive::new(Redactor::new(&[]));
            let reason = "failed to read the credentials that must be removed from them";
            archive.add("logs", Err(error.context(reason)));
        }
    }
    archive.add("version.txt", Ok(Contents::Text(crate::version::text())));
    archive.add("host.txt", host.map(Contents::Text));
    for (name, output) in outputs {
        archive.add(name, output);
    }
    archive.add("why.txt", why.map(Contents::Text));
    for (name, allowed) in [
        ("config.json", config.map(settings::allowed)),
        ("cluster-config.json", cluster.map(settings::allowed)),
        ("instance.json", stored.map(settings::allowed_stored)),
    ] {
        archive.add(name, allowed.map(Contents::Json));
    }
    archive
}
