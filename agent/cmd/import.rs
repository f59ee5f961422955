//! `pintle import`: the flags of `pintle-import`, and its terminal.

use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::builder::NonEmptyStringValueParser;
use nix::sys::memfd::{MFdFlags, memfd_create};
use pintle_import::{
    Access, Check, Choices, Console, ImportError, Mode, Source, Transfer, Verdict,
};
use pintle_util::sort::CollectTree as _;
use pintle_util::terminal;

use crate::explain::{local_kubeconfig, user_kubeconfigs};
use crate::flags::{Instance, Output};

/// The limit of one file of manifests, as in docs/limits.md.
const MAX_BYTES: u64 = 32 << 20;

/// Move workloads and their data from another cluster, such as k3s
///
/// With --check, only reads a cluster or manifests, and lists what moves, what is
/// translated, what Pintle replaces and what blocks. Otherwise lists what it will change in the old
/// cluster, asks, copies the volumes, stops the workloads there and starts them here. Repeat the
/// command to resume it. It deletes no data, and needs root only for an export.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    pintle import --check --from k3s.yaml --out pintle/\n  \
    kubectl kustomize clusters/home | pintle import --check --from - --k3s /etc/rancher/k3s\n  \
    pintle import --from k3s.yaml -n shop --state shop\n  \
    pintle import --from /etc/rancher/k3s/k3s.yaml -A --export\n  \
    pintle import --undo --state shop\n\n\
    Exit status: 0 done or ready, 1 failed or not fully judged, 2 usage error, 3 blocked")]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct Import {
    /// Only read and judge; needs no Pintle cluster
    #[arg(long, requires = "from", conflicts_with_all = ["export", "undo", "dry_run", "state", "kubeconfig", "context", "node", "yes", "copy_image", "copy_program", "timeout"])]
    check: bool,
    /// Kubeconfig of the old cluster or, with --check, manifests: a file, a directory, or - for standard input
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// Context of that kubeconfig [default: its current context]
    #[arg(long, value_name = "NAME", requires = "from")]
    from_context: Option<String>,
    /// Move this namespace; repeatable
    #[arg(long, short, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    namespace: Vec<String>,
    /// Move the whole cluster; the default of --check
    #[arg(long, short = 'A', conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Move the claims of class OLD as files into class NEW; repeatable
    #[arg(long, value_name = "OLD=NEW", value_parser = pair)]
    storage_class: Vec<(String, String)>,
    /// Put node NEW in place of OLD in selectors and volumes; repeatable
    #[arg(long, value_name = "OLD=NEW", value_parser = pair)]
    node: Vec<(String, String)>,
    /// Accept what blocks a subject of the report; a final * matches any rest; repeatable
    #[arg(long, value_name = "SUBJECT")]
    waive: Vec<String>,
    /// Leave an object behind, as KIND/NAMESPACE/NAME or KIND/NAME, with * as above; repeatable
    #[arg(long, value_name = "OBJECT")]
    skip: Vec<String>,
    /// Directory of k3s's config.yaml and registries.yaml [default: that of a --from named k3s.yaml]
    #[arg(long, value_name = "DIR", conflicts_with = "undo")]
    k3s: Option<PathBuf>,
    /// Write the settings and the translated objects to this directory
    #[arg(long, value_name = "DIR", requires = "check")]
    out: Option<PathBuf>,
    /// Output format of --check
    #[arg(long, short, value_enum, default_value_t = Output::Text, requires = "check")]
    output: Output,
    /// Stop the workloads and save them in the state directory, for a later import on the same machine
    #[arg(long, conflicts_with_all = ["undo", "kubeconfig", "context"])]
    export: bool,
    /// Stop the workloads in the new cluster, and reverse the changes to the old one
    #[arg(long)]
    undo: bool,
    /// Print the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Directory for the record of this import, which includes Secrets
    #[arg(long, value_name = "DIR", default_value = "pintle-import")]
    state: PathBuf,
    /// Kubeconfig of the new cluster [default: $KUBECONFIG, else ~/.kube/config, else the local instance's]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of that kubeconfig [default: its current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Image of the copy pods; it needs a shell and the usual utilities
    #[arg(long, value_name = "IMAGE", default_value = "busybox:1.36")]
    copy_image: String,
    /// Pintle's static binary of this version, for nodes of another architecture than this machine's
    #[arg(long, value_name = "FILE")]
    copy_program: Option<PathBuf>,
    /// How long to wait for a pod or an address without progress
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::duration::parse)]
    timeout: Duration,
    /// Skip the confirmation prompt
    #[arg(long, short = 'y')]
    yes: bool,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let found = text.split_once('=').filter(|it| !it.1.is_empty());
    found
        .map(|(old, new)| (old.to_owned(), new.to_owned()))
        .ok_or("expected OLD=NEW")
}

struct Terminal {
    yes: bool,
}

impl Console for Terminal {
    fn say(&self, lines: &str) {
        for line in lines.split('\n') {
            // A closed output must not interrupt the move.
            drop(writeln!(std::io::stdout(), "{}", terminal::line(line)));
        }
    }

    fn confirm(&self, what: &str) -> bool {
        let answer = crate::consent::ask(what, self.yes);
        answer
            .inspect_err(|error| eprintln!("pintle: {error}"))
            .is_ok()
    }
}

fn k3s_directory(args: &Import) -> Option<PathBuf> {
    let path = args.from.as_ref().filter(|path| path.ends_with("k3s.yaml"));
    let beside = path.and_then(|path| path.parent()).filter(|directory| {
        ["config.yaml", "config.yaml.d", "registries.yaml"]
            .iter()
            .any(|name| directory.join(name).exists())
    });
    args.k3s
        .clone()
        .or_else(|| beside.map(|directory| Path::new(".").join(directory)))
}

fn read_limited(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(MAX_BYTES + 1).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes))
    };
    let count = read.with_context(|| format!("failed to read {}", path.display()))?;
    ensure!(
        count as u64 <= MAX_BYTES,
        "invalid --from: expected at most 32 MiB; split it into the files of a directory"
    );
    Ok(bytes)
}

async fn check(
    args: Import,
    mut from: Access,
    k3s: Option<PathBuf>,
    choices: Choices,
) -> Result<i32> {
    let path = args.from.unwrap_or_default();
    let bytes = (!path.is_dir()).then(|| read_limited(&path)).transpose()?;
    // A pipe can be read only once, so the client gets a copy in memory.
    let mut copy = std::fs::File::from(memfd_create("kubeconfig", MFdFlags::MFD_CLOEXEC)?);
    let source = match bytes {
        Some(bytes) if pintle_import::is_kubeconfig(&bytes) => {
            if path == Path::new("-") || !path.is_file() {
                copy.write_all(&bytes)?;
                from.kubeconfigs = vec![format!("/proc/self/fd/{}", copy.as_raw_fd()).into()];
            }
            Source::Cluster(from)
        }
        _ if from.context.is_some() => {
            anyhow::bail!("invalid --from: expected a kubeconfig, because of --from-context")
        }
        Some(bytes) => Source::Rendered(path, bytes),
        None => Source::Directory(path),
    };
    let report = Box::pin(
        Check {
            source,
            k3s,
            out: args.out,
            choices,
            check_settings: crate::config::check::portable,
        }
        .run(),
    )
    .await?;
    let output = match args.output {
        Output::Text => report.to_string(),
        Output::Json => terminal::json(&report)?,
    };
    Terminal { yes: false }.say(output.trim_end());
    Ok(match report.verdict {
        Verdict::Ready => 0,
        Verdict::Unknown => 1,
        Verdict::Blocked => 3,
    })
}

/// Returns the exit status.
pub(crate) async fn run(instance: &Instance, args: Import) -> Result<i32> {
    let choices = Choices {
        namespaces: args.namespace.iter().cloned().collect_tree(),
        classes: args.storage_class.iter().cloned().collect_tree(),
        nodes: args.node.iter().cloned().collect_tree(),
        waived: args.waive.iter().cloned().collect_tree(),
        skipped: args.skip.iter().cloned().collect_tree(),
    };
    let path = args
        .from
        .as_ref()
        .map(std::path::absolute)
        .transpose()
        .context("invalid --from")?;
    let is_stdin = args.from.as_deref() == Some(Path::new("-"));
    if let Some(path) = path.as_ref().filter(|it| !is_stdin && !it.exists()) {
        anyhow::bail!(
            "invalid --from: expected a kubeconfig or manifests, but {} does not exist",
            path.display()
        );
    }
    let from = path.map(|it| Access {
        kubeconfigs: vec![it],
        context: args.from_context.clone(),
    });
    let k3s = k3s_directory(&args);
    if args.check {
        return Box::pin(check(args, from.unwrap_or_default(), k3s, choices)).await;
    }
    ensure!(
        !is_stdin && !args.from.as_ref().is_some_and(|it| it.is_dir()),
        "invalid --from: expected a kubeconfig file; only --check reads manifests or standard input"
    );
    let mut kubeconfigs = Ok(user_kubeconfigs(
        args.kubeconfig,
        std::env::var_os("KUBECONFIG"),
        std::env::home_dir(),
    ));
    if kubeconfigs.as_ref().is_ok_and(Vec::is_empty) {
        kubeconfigs = local_kubeconfig(instance)
            .await
            .map(|it| vec![it])
            .map_err(|it| format!("{it:#}"));
    }
    let transfer = Transfer {
        mode: match (args.undo, args.export) {
            (true, _) => Mode::Undo,
            (false, true) => Mode::Export,
            (false, false) => Mode::Import,
        },
        is_dry_run: args.dry_run,
        state: args.state,
        from,
        to: kubeconfigs.map(|kubeconfigs| Access {
            kubeconfigs,
            context: args.context,
        }),
        has_scope: args.all_namespaces || !args.namespace.is_empty(),
        choices,
        image: args.copy_image,
        k3s,
        check_settings: crate::config::check::portable,
        program: args.copy_program,
        timeout: args.timeout,
        console: &Terminal { yes: args.yes },
    };
    match Box::pin(transfer.run()).await {
        Ok(()) => Ok(0),
        Err(ImportError::Blocked) => Ok(3),
        Err(ImportError::Declined) => Ok(1),
        Err(error) => Err(error.into()),
    }
}
