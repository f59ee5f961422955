//! `pintle why`: prints the root cause of an object's state, and exits with its verdict.

use std::io::Write;

use anyhow::Result;
use pintle_explain::why::{Verdict, why};
use pintle_explain::{ResolveError, text};

use crate::explain::Access;
use crate::flags::{Instance, Output};

/// Explain why an object is not healthy, and what to do about it
///
/// Follows the object to the root cause: from an Ingress or Service to its pods, from a workload to
/// its pods and on to their claims, nodes and ConfigMaps, and from a deletion to what holds it.
/// It only reads, with the permissions of your kubeconfig.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    pintle why deploy/web\n  \
    pintle why service/web -n shop -o json\n\n\
    Exit status: 0 healthy, 1 could not find out, 2 usage error, 3 has a problem, 4 in progress")]
pub(crate) struct Why {
    /// The object, as KIND/NAME or KIND NAME
    #[arg(required = true, num_args = 1..=2, value_name = "KIND/NAME")]
    object: Vec<String>,
    #[command(flatten)]
    access: Access,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// Returns the exit status.
pub(crate) async fn run(instance: &Instance, args: Why) -> Result<i32> {
    let cluster = args.access.connect(instance).await?;
    let target = match cluster.api.target(&args.object, &cluster.namespace).await {
        Err(error @ ResolveError::Usage { .. }) => {
            eprintln!("pintle: {}", text::line(&error.to_string()));
            return Ok(2);
        }
        target => target?,
    };
    let answer = why(&*cluster.api, &target, jiff::Timestamp::now()).await?;
    let output = match args.output {
        Output::Text => answer.to_string(),
        Output::Json => text::json(&answer)? + "\n",
    };
    match std::io::stdout().write_all(output.as_bytes()) {
        // The verdict stands if the reader has seen enough.
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => return Err(error.into()),
        _ => {}
    }
    Ok(match answer.verdict {
        Verdict::Healthy => 0,
        Verdict::Unknown => 1,
        Verdict::Problem => 3,
        Verdict::Progressing => 4,
    })
}
