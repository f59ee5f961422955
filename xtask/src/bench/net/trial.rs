//! One measurement: a client program, run once against one address.

use std::net::SocketAddrV4;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::lab::{CONGESTION_CONTROL, Host, Lab};
use super::load;
use crate::command::output;

/// The file with dnsperf's queries, in the lab's directory.
pub(super) const QUERIES: &str = "queries";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Connections,
    RoundTrip,
    Datagrams,
    Throughput,
    HttpKeepAlive,
    HttpClose,
    Dns,
}

impl Work {
    pub(super) const ALL: [Self; 7] = [
        Self::Connections,
        Self::RoundTrip,
        Self::Datagrams,
        Self::Throughput,
        Self::HttpKeepAlive,
        Self::HttpClose,
        Self::Dns,
    ];

    pub(super) fn figure(self) -> &'static str {
        match self {
            Self::Connections => "new connections/s",
            Self::RoundTrip => "round trip (µs)",
            Self::Datagrams => "UDP packets/s",
            Self::Throughput => "throughput (Gbit/s)",
            Self::HttpKeepAlive => "HTTP requests/s with keep-alive",
            Self::HttpClose => "HTTP requests/s without keep-alive",
            Self::Dns => "DNS queries/s",
        }
    }

    /// Longer trials get fewer rounds.
    pub(super) fn rounds(self) -> u16 {
        match self {
            Self::Connections | Self::RoundTrip | Self::Datagrams => 15,
            Self::Throughput => 7,
            Self::HttpKeepAlive | Self::HttpClose | Self::Dns => 5,
        }
    }

    /// The figure in the client's output. A trial with errors has none.
    fn parse(self, text: &str) -> Result<f64> {
        let after = |label: &str| {
            let (_, rest) = text.split_once(label)?;
            rest.split_whitespace().next()
        };
        let figure = match self {
            Self::Connections | Self::RoundTrip | Self::Datagrams => text.trim().parse().ok(),
            Self::Throughput => {
                let report: Value = serde_json::from_str(text)?;
                let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
                let as_stated = report["end"]["sender_tcp_congestion"] == CONGESTION_CONTROL;
                bits.filter(|_| as_stated).map(|bits| bits / 1e9)
            }
            Self::HttpKeepAlive | Self::HttpClose => {
                let failed = text.contains("Socket errors") || text.contains("Non-2xx");
                let rate = after("Requests/sec:").filter(|_| !failed);
                rate.and_then(|rate| rate.parse().ok())
            }
            Self::Dns => {
                let resolved = after("NOERROR") == after("Queries completed:");
                let rate = after("Queries per second:").filter(|_| resolved);
                rate.and_then(|rate| rate.parse().ok())
            }
        };
        figure
            .filter(|figure| *figure > 0.0)
            .with_context(|| format!("no valid result in:\n{text}"))
    }
}

pub(super) struct Trial {
    pub(super) work: Work,
    pub(super) client: Host,
    pub(super) target: SocketAddrV4,
}

impl Trial {
    /// A failed attempt is reported and repeated once: iperf3's server, for one, does not listen between two tests.
    pub(super) fn run(&self, lab: &Lab) -> Result<f64> {
        let (figure, client) = (self.work.figure(), &self.client.name);
        let attempt = || {
            self.attempt(lab)
                .with_context(|| format!("{figure} from {client} to {}", self.target))
        };
        attempt().or_else(|error| {
            println!("bench net: repeating {error:#}");
            sleep(Duration::from_secs(1));
            attempt()
        })
    }

    fn attempt(&self, lab: &Lab) -> Result<f64> {
        let (target, ip, port) = (self.target, self.target.ip(), self.target.port());
        let own = |name: &str| load::arguments(lab, &format!("{name} {target}"));
        let tool = |line: String| line.split(' ').map(Into::into).collect();
        let wrk = format!("wrk --threads 1 --connections 16 --duration 1s http://{target}/");
        let mut command = self.client.pinned(lab.client_cpu);
        command.current_dir(&lab.dir);
        command.args(["timeout", "--foreground", "30"]);
        command.args(match self.work {
            Work::Connections => own("connections"),
            Work::RoundTrip => own("round-trip"),
            Work::Datagrams => own("datagrams"),
            Work::Throughput => tool(format!(
                "iperf3 --client {ip} --port {port} --time 1 --json"
            )),
            Work::HttpKeepAlive | Work::HttpClose => tool(wrk),
            Work::Dns => tool(format!("dnsperf -s {ip} -p {port} -d {QUERIES} -l 1 -t 1")),
        });
        if self.work == Work::HttpClose {
            command.args(["--header", "Connection: close"]);
        }
        self.work.parse(&output(&mut command)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_with_errors_has_no_result() {
        let parse = |work: Work, text: &str| work.parse(text).ok();
        let wrk = "  1200 requests in 1.00s\nRequests/sec:   1200.50\n";
        assert_eq!(parse(Work::HttpClose, wrk), Some(1200.5));
        let failed = format!("  Socket errors: connect 3, read 0\n{wrk}");
        assert_eq!(parse(Work::HttpClose, &failed), None);
        let dns = |codes: &str| {
            format!(
                "Queries completed: 90 (100.00%)\nResponse codes: {codes}\nQueries per second: 90.0\n"
            )
        };
        assert_eq!(parse(Work::Dns, &dns("NOERROR 90 (100.00%)")), Some(90.0));
        assert_eq!(
            parse(Work::Dns, &dns("NOERROR 9 (10.00%), SERVFAIL 81")),
            None
        );
        assert_eq!(
            parse(Work::Throughput, r#"{"end": {}, "error": "busy"}"#),
            None
        );
        let iperf = |name: &str| {
            let end = serde_json::json!({"sum_received": {"bits_per_second": 2e9}, "sender_tcp_congestion": name});
            parse(Work::Throughput, &format!(r#"{{"end": {end}}}"#))
        };
        assert_eq!((iperf("cubic"), iperf("bbr")), (Some(2.0), None));
        assert_eq!(parse(Work::Datagrams, "0\n"), None);
    }
}
