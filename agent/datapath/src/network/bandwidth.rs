//! How fast a pod may send and get: what its annotations say, and the kernel's token buckets.
//!
//! ```text
//!   egress    tbf on eth0 in the pod              the pod's own sockets wait
//!   ingress   tbf on the other end of that link   whoever sends to it waits, or loses packets
//! ```
//! The BPF programs take what other pods of the node send to a limited pod to the host side of its
//! interface instead of straight into the pod; pods without a limit have neither buckets nor the longer
//! way. tbf is in every kernel that Debian builds. A limit stays with the interface, whatever becomes
//! of the agent, and the interface tells the next one.

use std::collections::BTreeMap;

use netlink_packet_route::tc::TcOption;
use pintle_kube_types::quantity::{Quantity, QuantityError};
use pintle_reason::INVALID_BANDWIDTH;
use rtnetlink::packet_core::DefaultNla;

use crate::netlink::{Link, Netlink, NetlinkError};

/// Annotation of what may come to a pod, in bits per second.
const INGRESS: &str = "kubernetes.io/ingress-bandwidth";
/// Annotation of what a pod may send, in bits per second.
const EGRESS: &str = "kubernetes.io/egress-bandwidth";
/// The least and the most that Kubernetes takes for meant.
const REASONABLE: std::ops::RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;

/// What an idle bucket has gathered, and what may wait behind an empty one: this part of a second.
const PART: u64 = 10;
/// A bucket takes two packets at least, with their Ethernet headers, or it would let none pass.
const LEAST_PACKETS: u32 = 2;
const ETHERNET: u32 = 14;
/// Least room for what waits, so that a slow pod does not lose what one write gives.
const LEAST_QUEUE: u64 = 32 << 10;

/// Why annotations are no bandwidth. Begins as Kubernetes says it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {annotation} is {value:?}", INVALID_BANDWIDTH.with([.reason]))]
pub struct BandwidthError {
    reason: Reason,
    annotation: &'static str,
    value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error(transparent)]
    Quantity(#[from] QuantityError),
    #[error("resource is unreasonably small (< 1kbit)")]
    Small,
    #[error("resource is unreasonably large (> 1Pbit)")]
    Large,
}

/// Limits of a pod in bits per second; `None`: there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bandwidth {
    /// Of what comes to the pod.
    pub ingress: Option<u64>,
    /// Of what it sends.
    pub egress: Option<u64>,
}

impl Bandwidth {
    /// What a pod's annotations ask for.
    pub fn of(annotations: &BTreeMap<String, String>) -> Result<Self, BandwidthError> {
        let rate = |annotation: &'static str| {
            let Some(value) = annotations.get(annotation) else {
                return Ok(None);
            };
            match parse(value) {
                Ok(rate) => Ok(Some(rate)),
                Err(reason) => Err(BandwidthError {
                    reason,
                    annotation,
                    value: value.clone(),
                }),
            }
        };
        Ok(Self {
            ingress: rate(INGRESS)?,
            egress: rate(EGRESS)?,
        })
    }
}

fn parse(text: &str) -> Result<u64, Reason> {
    let rate = Quantity::parse(text)?.value();
    match u64::try_from(rate) {
        Ok(value) if REASONABLE.contains(&rate) => Ok(value),
        _ if rate < *REASONABLE.start() => Err(Reason::Small),
        _ => Err(Reason::Large),
    }
}

/// Limits what leaves by an interface to `rate` bits per second, or takes the limit off.
pub(super) fn limit(
    netlink: &mut Netlink,
    link: &Link,
    rate: Option<u64>,
) -> Result<(), NetlinkError> {
    match rate {
        Some(rate) => netlink.set_token_bucket(link, Bucket::new(rate, link.mtu).options()),
        None if link.is_limited => netlink.delete_token_bucket(link),
        None => Ok(()),
    }
}

/// Settings of a token bucket, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bucket {
    /// Per second.
    rate: u64,
    burst: u32,
    queue: u32,
}

impl Bucket {
    fn new(bits: u64, mtu: u32) -> Self {
        let rate = bits / 8;
        let short = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX);
        Self {
            rate,
            burst: short(rate / PART).max(LEAST_PACKETS * (mtu + ETHERNET)),
            queue: short((rate / PART).max(LEAST_QUEUE)),
        }
    }

    /// `tc_tbf_qopt` and what did not fit into it (linux/pkt_sched.h).
    fn options(self) -> Vec<TcOption> {
        const PARMS: u16 = 1;
        const RATE64: u16 = 4;
        const BURST: u16 = 6;
        /// `TC_LINKLAYER_ETHERNET`.
        const LINK_LAYER: u8 = 1;
        let rate = u32::try_from(self.rate).unwrap_or(u32::MAX);
        let mut parms = Vec::with_capacity(36);
        // rate: cell_log, linklayer, overhead, cell_align, mpu, rate
        parms.extend([0, LINK_LAYER, 0, 0, 0, 0, 0, 0]);
        parms.extend(rate.to_ne_bytes());
        // peakrate: none
        parms.extend([0; 12]);
        parms.extend(self.queue.to_ne_bytes());
        // buffer and mtu, which BURST takes the place of
        parms.extend([0; 8]);
        let option = |kind, bytes: Vec<u8>| TcOption::Other(DefaultNla::new(kind, bytes));
        vec![
            option(PARMS, parms),
            option(RATE64, self.rate.to_ne_bytes().to_vec()),
            option(BURST, self.burst.to_ne_bytes().to_vec()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(annotation: &str, value: &str) -> Result<Bandwidth, String> {
        let annotations = BTreeMap::from([(annotation.to_owned(), value.to_owned())]);
        Bandwidth::of(&annotations).map_err(|error| error.to_string())
    }

    #[test]
    fn annotations_are_read_as_kubernetes_reads_them() {
        let ingress = |value| of(INGRESS, value).map(|it| it.ingress);
        assert_eq!(ingress("10M"), Ok(Some(10_000_000)));
        assert_eq!(ingress("1Mi"), Ok(Some(1 << 20)));
        assert_eq!(ingress("1k"), Ok(Some(1_000)));
        assert_eq!(ingress("1P"), Ok(Some(1_000_000_000_000_000)));
        assert_eq!(of(EGRESS, "1G").unwrap().egress, Some(1_000_000_000));
        assert_eq!(of("other", "x"), Ok(Bandwidth::default()));
        for (value, words) in [
            ("999", "resource is unreasonably small (< 1kbit)"),
            ("-1M", "resource is unreasonably small (< 1kbit)"),
            ("2P", "resource is unreasonably large (> 1Pbit)"),
            ("10Mbit", "quantities must match the regular expression"),
            ("", "quantities must match the regular expression"),
        ] {
            let said = of(EGRESS, value).unwrap_err();
            let beginning = format!("reading pod bandwidth annotations: {words}");
            assert!(said.starts_with(&beginning), "{said}");
            assert!(said.contains(EGRESS), "{said}");
        }
    }

    #[test]
    fn every_bucket_lets_packets_pass() {
        for bits in [1_000, 1_000_000, 1_000_000_000_000_000] {
            for mtu in [1_280, 1_500, 9_000, 65_535] {
                let bucket = Bucket::new(bits, mtu);
                assert!(bucket.burst > mtu && bucket.queue >= 32 << 10 && bucket.rate > 0);
            }
        }
    }
}
