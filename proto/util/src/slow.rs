//! A slow disk, link or CPU of a server, as `pintle status`, `member list` and `why` name it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration;

/// On the ComponentStatus `etcd-0`: a JSON object with a list of [`Slow`] for each slow server's node.
pub const ANNOTATION: &str = "pintle.io/slow-servers";

/// What can be slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// A typical sync of the log.
    Disk,
    /// A typical round trip to the other servers.
    Link,
    /// The longest recent time in which the process did not run.
    Cpu,
}

impl Part {
    /// From here on users notice, although the cluster works at ten times the figure.
    const fn threshold(self) -> Duration {
        Duration::from_millis(match self {
            Self::Disk | Self::Link => 100,
            Self::Cpu => 300,
        })
    }

    /// What the operator can do.
    pub const fn advice(self) -> &'static str {
        match self {
            Self::Disk => "move --data-dir to a faster disk, or stop other writers on this one",
            Self::Link => {
                "check the latency and load of the network; the fault can be at either end"
            }
            Self::Cpu => "check for CPU steal, throttling, swapping and other load on the machine",
        }
    }
}

/// A slow part with its figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slow {
    /// The part.
    pub part: Part,
    /// Its figure.
    pub millis: u64,
}

impl Slow {
    /// `None` if the figure is harmless.
    pub fn of(part: Part, figure: Duration) -> Option<Self> {
        let millis = u64::try_from(figure.as_millis()).unwrap_or(u64::MAX);
        (figure >= part.threshold()).then_some(Self { part, millis })
    }

    /// Whether both lists have the same parts, and figures within a quarter of each other.
    pub fn are_alike(a: &[Self], b: &[Self]) -> bool {
        let is_alike = |(a, b): (&Self, &Self)| {
            a.part == b.part && a.millis.abs_diff(b.millis) <= a.millis.max(b.millis) / 4
        };
        a.len() == b.len() && a.iter().zip(b).all(is_alike)
    }
}

impl fmt::Display for Slow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figure = duration::go(Duration::from_millis(self.millis));
        match self.part {
            Part::Disk => write!(f, "slow disk (a sync takes {figure})"),
            Part::Link => write!(
                f,
                "slow link (a round trip to another server takes {figure})"
            ),
            Part::Cpu => write!(f, "slow CPU (paused for at least {figure})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(millis: u64) -> Vec<Slow> {
        Vec::from_iter(Slow::of(Part::Disk, Duration::from_millis(millis)))
    }

    #[test]
    fn only_a_new_part_or_a_clearly_different_figure_is_a_change() {
        assert_eq!(disk(99), []);
        assert_eq!(disk(160)[0].to_string(), "slow disk (a sync takes 160ms)");
        assert!(Slow::are_alike(&disk(160), &disk(200)));
        assert!(!Slow::are_alike(&disk(160), &disk(220)));
        assert!(!Slow::are_alike(&disk(100), &disk(99)));
    }
}
