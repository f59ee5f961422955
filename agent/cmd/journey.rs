//! `pintle journey`: prints a workload's journey once, or follows it to its end.

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use pintle_explain::journey::{self, Journey, JourneyError, State};
use pintle_rest::Target;
use pintle_util::terminal;
use tokio_stream::StreamExt;

use crate::duration;
use crate::explain::{Access, Cluster};
use crate::flags::{Instance, Output};

/// The shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// `pintle journey`.
#[derive(Debug, Args)]
pub(crate) struct JourneyArgs {
    /// The workload or pod, as KIND/NAME or KIND NAME
    #[arg(required = true, num_args = 1..=2, value_name = "KIND/NAME")]
    object: Vec<String>,
    #[command(flatten)]
    access: Access,
    /// Wait until the journey is complete; exit with 1 if it fails
    #[arg(long, short)]
    follow: bool,
    /// Stop following after this long and exit with 1, such as 90s or 5m [default: never]
    #[arg(long, requires = "follow", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Option<Duration>,
    /// Output format; with --follow, json prints a line for each change
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    output: Output,
}

pub(crate) async fn run(instance: &Instance, args: JourneyArgs) -> Result<()> {
    let cluster = args.access.connect(instance).await?;
    let target = cluster.api.target(&args.object, &cluster.namespace).await?;
    if !args.follow {
        let journey = journey::get(&*cluster.api, &target).await;
        let journey = journey.map_err(|error| locate(error, &cluster, &target))?;
        return match args.output {
            Output::Text => print(&journey::render(&journey)),
            Output::Json => print(&(terminal::json(&journey)? + "\n")),
        };
    }

    let mut last = None;
    let following = follow(&cluster, &target, args.output, &mut last);
    // As in kubectl, a timeout of zero is none.
    let outcome = match args.timeout.filter(|limit| !limit.is_zero()) {
        Some(limit) => (tokio::time::timeout(limit, following).await.ok())
            .with_context(|| format!("timed out waiting for {target}"))
            .flatten(),
        None => following.await,
    };
    if let (Output::Text, Some(journey)) = (args.output, &last) {
        print(&journey::render(journey))?;
    }
    outcome
}

/// Reports progress until the journey ends, and leaves its latest state in `last`.
async fn follow(
    cluster: &Cluster,
    target: &Target,
    output: Output,
    last: &mut Option<Journey>,
) -> Result<()> {
    let mut journeys = journey::follow(cluster.api.clone(), target.clone());
    let mut progress = Progress::default();
    while let Some(item) = journeys.next().await {
        let journey = match item {
            Ok(journey) => journey,
            Err(error) if error.is_transient() => {
                progress.show(format!("retrying: {}", terminal::line(&error.to_string())));
                continue;
            }
            Err(error) => return Err(locate(error, cluster, target)),
        };
        if output == Output::Json {
            // That time has passed is no change.
            if let Some(last) = last.as_mut() {
                last.elapsed_ms = journey.elapsed_ms;
            }
            if last.as_ref() != Some(&journey) {
                print(&(terminal::json_line(&journey)? + "\n"))?;
            }
        }
        let journey = last.insert(journey);
        match (journey.state, journey::render_progress(journey)) {
            (State::Complete, _) => return Ok(()),
            (State::Failed, _) => bail!("the journey of {target} has failed"),
            (State::InProgress, Some(line)) if output == Output::Text => progress.show(line),
            (State::InProgress, _) => {}
        }
    }
    bail!("failed to follow {target}: the watches ended")
}

/// Lines on standard error, without repetitions or floods.
#[derive(Default)]
struct Progress {
    last: Option<(String, Instant)>,
}

impl Progress {
    fn show(&mut self, line: String) {
        let is_due =
            |(last, at): &(String, Instant)| *last != line && at.elapsed() >= PROGRESS_INTERVAL;
        if self.last.as_ref().is_none_or(is_due) {
            // The journey is of use without its progress.
            _ = writeln!(std::io::stderr(), "{line}");
            self.last = Some((line, Instant::now()));
        }
    }
}

/// Says where a missing object was looked for: the kubeconfig may not be the expected one.
fn locate(error: JourneyError, cluster: &Cluster, target: &Target) -> anyhow::Error {
    let Cluster {
        server, context, ..
    } = cluster;
    match (error, target.namespace.as_str()) {
        (JourneyError::Api(error), "") if error.is_not_found() => {
            anyhow::anyhow!("{error} (context {context}, server {server})")
        }
        (JourneyError::Api(error), namespace) if error.is_not_found() => {
            anyhow::anyhow!("{error} (namespace {namespace}, context {context}, server {server})")
        }
        (error, _) => error.into(),
    }
}

fn print(text: &str) -> Result<()> {
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}
