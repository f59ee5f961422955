//! One measurement: a client program, run once against one address.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddrV4;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::lab::{CONGESTION_CONTROL, Host, Lab};
use super::meter::Meter;
use super::{batched, load};

/// The file with dnsperf's queries, in the lab's directory.
pub(super) const QUERIES: &str = "queries";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Connections,
    RoundTrip,
    Datagrams,
    Exchanges,
    Throughput,
    HttpKeepAlive,
    HttpClose,
    Dns,
    BatchedConnections,
    BatchedDatagrams,
    BatchedStream,
    /// Its target is the backend to which the node must forward.
    Frames,
}

impl Work {
    pub(super) const ALL: [Self; 12] = [
        Self::Connections,
        Self::RoundTrip,
        Self::Datagrams,
        Self::Exchanges,
        Self::Throughput,
        Self::HttpKeepAlive,
        Self::HttpClose,
        Self::Dns,
        Self::BatchedConnections,
        Self::BatchedDatagrams,
        Self::BatchedStream,
        Self::Frames,
    ];

    pub(super) fn figure(self) -> &'static str {
        match self {
            Self::Connections | Self::BatchedConnections => "new connections/s",
            Self::RoundTrip => "round trip (µs)",
            Self::Datagrams | Self::BatchedDatagrams => "UDP packets/s",
            Self::Exchanges => "UDP exchanges/s from new sockets",
            Self::Frames => "packets per CPU-second",
            Self::Throughput | Self::BatchedStream => "throughput (Gbit/s)",
            Self::HttpKeepAlive => "HTTP requests/s with keep-alive",
            Self::HttpClose => "HTTP requests/s without keep-alive",
            Self::Dns => "DNS queries/s",
        }
    }

    /// Longer trials get fewer rounds.
    pub(super) fn rounds(self) -> u16 {
        if self.is_short() { 10 } else { 5 }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Connections | Self::BatchedConnections => "connections",
            Self::RoundTrip => "echo",
            Self::Datagrams | Self::BatchedDatagrams | Self::Frames | Self::Exchanges => "UDP",
            Self::Throughput | Self::BatchedStream => "TCP stream",
            Self::HttpKeepAlive => "HTTP keep-alive",
            Self::HttpClose => "HTTP",
            Self::Dns => "DNS",
        }
    }

    /// The name of the CPU time per unit of work.
    pub(super) fn cost(self) -> &'static str {
        match self {
            Self::Connections | Self::BatchedConnections => "CPU per connection (µs)",
            Self::RoundTrip => "CPU per round trip (µs)",
            Self::Datagrams | Self::BatchedDatagrams | Self::Frames => "CPU per packet (µs)",
            Self::Throughput | Self::BatchedStream => "CPU per byte (ns)",
            Self::HttpKeepAlive | Self::HttpClose => "CPU per request (µs)",
            Self::Dns | Self::Exchanges => "CPU per query (µs)",
        }
    }

    /// Whether a trial takes a tenth of a second, rather than a second.
    pub(super) fn is_short(self) -> bool {
        matches!(
            self,
            Self::Connections | Self::RoundTrip | Self::Datagrams | Self::Exchanges
        ) || self.is_batched()
    }

    fn is_batched(self) -> bool {
        matches!(
            self,
            Self::BatchedConnections | Self::BatchedDatagrams | Self::BatchedStream
        )
    }

    /// The figure and the units of work in the client's output. A trial with errors has none.
    fn parse(self, text: &str) -> Result<(f64, f64)> {
        let number = |word: Option<&str>| word?.parse::<f64>().ok();
        let after = |label| number(text.split_once(label)?.1.split_whitespace().next());
        let before = |label| number(text.split_once(label)?.0.split_whitespace().last());
        let result = match self {
            Self::Connections
            | Self::RoundTrip
            | Self::Datagrams
            | Self::Exchanges
            | Self::BatchedConnections
            | Self::BatchedDatagrams
            | Self::BatchedStream => before(" ").zip(after(" ")),
            Self::Frames => number(Some(text.trim())).map(|count| (count, count)),
            Self::Throughput => {
                let report: Value = serde_json::from_str(text)?;
                let received = &report["end"]["sum_received"];
                let rate = received["bits_per_second"].as_f64().map(|bits| bits / 1e9);
                let as_stated = report["end"]["sender_tcp_congestion"] == CONGESTION_CONTROL;
                rate.zip(received["bytes"].as_f64()).filter(|_| as_stated)
            }
            Self::HttpKeepAlive | Self::HttpClose => {
                let failed = text.contains("Socket errors") || text.contains("Non-2xx");
                after("Requests/sec:")
                    .zip(before("requests in"))
                    .filter(|_| !failed)
            }
            Self::Dns => {
                let completed = after("Queries completed:");
                after("Queries per second:")
                    .zip(completed)
                    .filter(|_| after("NOERROR") == completed)
            }
        };
        result
            .filter(|(figure, units)| *figure > 0.0 && *units > 0.0)
            .with_context(|| format!("no valid result in:\n{text}"))
    }
}

pub(super) struct Trial {
    pub(super) work: Work,
    pub(super) client: Host,
    pub(super) target: SocketAddrV4,
}

impl Trial {
    /// Returns [`Work::figure`] and [`Work::cost`].
    ///
    /// A failed attempt is reported and repeated once: iperf3's server, for one, does not listen between two tests.
    pub(super) fn run(&self, lab: &Lab, meter: &mut Meter) -> Result<[f64; 2]> {
        let (figure, client) = (self.work.figure(), &self.client.name);
        let mut attempt = || {
            self.attempt(lab, meter)
                .with_context(|| format!("{figure} from {client} to {}", self.target))
        };
        attempt().or_else(|error| {
            println!("bench net: repeating {error:#}");
            sleep(Duration::from_secs(1));
            attempt()
        })
    }

    fn attempt(&self, lab: &Lab, meter: &mut Meter) -> Result<[f64; 2]> {
        let (target, ip, port) = (self.target, self.target.ip(), self.target.port());
        let own = |name: &str| load::arguments(lab, &format!("{name} {target}"));
        let tool = |line: String| line.split(' ').map(Into::into).collect();
        let wrk = format!("wrk --threads 1 --connections 16 --duration 1s http://{target}/");
        let mut command = self.client.pinned(lab.client_cpu);
        command.current_dir(&lab.dir);
        command.args(["timeout", "--foreground", "30"]);
        if self.work.is_batched() {
            command.args(batched::CHRT);
        }
        command.args(match self.work {
            Work::Connections => own("connections"),
            Work::RoundTrip => own("round-trip"),
            Work::Datagrams => own("datagrams"),
            Work::Exchanges => own("exchanges"),
            Work::BatchedConnections => own("batched-connections"),
            Work::BatchedDatagrams => own("batched-datagrams"),
            Work::BatchedStream => own("batched-stream"),
            Work::Frames => load::arguments(lab, &format!("frames {ip}")),
            Work::Throughput => tool(format!(
                "iperf3 --client {ip} --port {port} --time 1 --json"
            )),
            Work::HttpKeepAlive | Work::HttpClose => tool(wrk),
            Work::Dns => tool(format!("dnsperf -s {ip} -p {port} -d {QUERIES} -l 1 -t 1")),
        });
        if self.work == Work::HttpClose {
            command.args(["--header", "Connection: close"]);
        }
        let (text, seconds) = metered(&mut command, meter)?;
        let (mut figure, units) = self.work.parse(&text)?;
        if self.work == Work::Frames {
            // Their rate would depend on the share of its core that ksoftirqd gets.
            figure /= seconds;
        }
        let scale = if matches!(self.work, Work::Throughput | Work::BatchedStream) {
            1e9
        } else {
            1e6
        };
        Ok([figure, seconds * scale / units])
    }
}

/// A client's output, and the CPU seconds between its checkpoints or, without any, from its start to its end.
fn metered(command: &mut Command, meter: &mut Meter) -> Result<(String, f64)> {
    let (mut text, mut readings) = (String::new(), vec![meter.read()?]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client = command.spawn().context("failed to start the client")?;
    let (mut input, output) = client
        .stdin
        .take()
        .zip(client.stdout.take())
        .context("no pipes to the client")?;
    for line in BufReader::new(output).lines() {
        let line = line?;
        if line == load::CHECKPOINT {
            readings.push(meter.read()?);
            writeln!(input)?;
        } else {
            text.extend([&line, "\n"]);
        }
    }
    let status = client.wait()?;
    ensure!(status.success(), "the client failed: {status}\n{text}");
    match readings[..] {
        [_, start, end] => Ok((text, end - start)),
        _ => Ok((text, meter.read()? - readings[0])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_with_errors_has_no_result() {
        let parse = |work: Work, text: &str| work.parse(text).ok();
        let wrk = "  1200 requests in 1.00s\nRequests/sec:   1200.50\n";
        assert_eq!(parse(Work::HttpClose, wrk), Some((1200.5, 1200.0)));
        let failed = format!("  Socket errors: connect 3, read 0\n{wrk}");
        assert_eq!(parse(Work::HttpClose, &failed), None);
        let dns = |codes: &str| {
            format!(
                "Queries completed: 90 (100.00%)\nResponse codes: {codes}\nQueries per second: 90.0\n"
            )
        };
        assert_eq!(
            parse(Work::Dns, &dns("NOERROR 90 (100.00%)")),
            Some((90.0, 90.0))
        );
        assert_eq!(
            parse(Work::Dns, &dns("NOERROR 9 (10.00%), SERVFAIL 81")),
            None
        );
        assert_eq!(
            parse(Work::Throughput, r#"{"end": {}, "error": "busy"}"#),
            None
        );
        let iperf = |name: &str| {
            let end = serde_json::json!({"sum_received": {"bits_per_second": 2e9, "bytes": 5}, "sender_tcp_congestion": name});
            parse(Work::Throughput, &format!(r#"{{"end": {end}}}"#))
        };
        assert_eq!((iperf("cubic"), iperf("bbr")), (Some((2.0, 5.0)), None));
        assert_eq!(parse(Work::Datagrams, "0 0\n"), None);
        assert_eq!(parse(Work::Datagrams, "70.5 7\n"), Some((70.5, 7.0)));
    }
}
