//! The explanation of a connection, as JSON and as text for a terminal.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use pintle_kube_types::connection::{Check, Outcome};
use pintle_util::text::count;
use serde::Serialize;

use crate::why::answer::not_checked_section;
use crate::why::{Answer, Verdict};
use pintle_util::terminal::line;

/// Endpoints with the same result that the text shows.
const MAX_SHOWN: usize = 3;

/// What `pintle why --from` found. Its strings are the cluster's, unescaped; `Display` escapes them.
#[derive(Clone, Debug, Serialize)]
pub struct Connection {
    /// The verdict and its causes; the object is the client.
    #[serde(flatten)]
    pub answer: Answer,
    /// The destination.
    pub to: String,
    /// In the order in which the connection passes them.
    pub steps: Vec<Observation>,
}

/// One step of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Observation {
    /// Its stage and result.
    #[serde(flatten)]
    pub check: Check,
    /// The node that it takes place on.
    pub node: String,
    /// `None` before an endpoint is chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<SocketAddr>,
}

/// A variant as JSON names it.
pub(super) fn lowercase(variant: &dyn fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { answer, to, steps } = self;
        let verdict = match answer.verdict {
            Verdict::Healthy => "is open",
            Verdict::Progressing | Verdict::Problem => "has a problem",
            Verdict::Unknown => "could not be fully checked",
        };
        let heading = format!("{} → {to} {verdict}: {}", answer.object, answer.summary);
        writeln!(f, "{}", line(&heading))?;
        let (mut seen, mut hidden) = (BTreeMap::<Option<Outcome>, usize>::new(), 0);
        for group in steps.chunk_by(|one, next| one.endpoint == next.endpoint) {
            if let Some(endpoint) = group[0].endpoint {
                let result = group.iter().map(|it| it.check.result).max();
                if *seen.entry(result).and_modify(|it| *it += 1).or_insert(1) > MAX_SHOWN {
                    hidden += 1;
                    continue;
                }
                write!(f, "\nEndpoint {endpoint}")?;
            }
            writeln!(f)?;
            for Observation { check, .. } in group {
                let (result, stage) = (lowercase(&check.result), lowercase(&check.stage));
                writeln!(f, "  {result:<9}{stage:<10}{}", line(&check.detail))?;
            }
        }
        if hidden > 0 {
            writeln!(f, "\n-o json shows {}.", count(hidden, "more endpoint"))?;
        }
        for cause in &answer.causes {
            write!(f, "\n{cause}")?;
        }
        let mut others = answer.not_checked.clone();
        others.retain(|other| steps.iter().all(|it| it.check.detail != other.reason));
        not_checked_section(f, &others)
    }
}
