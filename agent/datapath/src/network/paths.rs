//! Measures the path to each other node's pods, and chooses its transport and MTU.
//!
//! A probe goes from this node's pod gateway to the peer's and back, so it has pod addresses and takes the pods' routes
//! in both directions. The peer's kernel replies, whatever the state or version of its agent.
//!
//! ```text
//!            both nodes' probes fail           only VXLAN works
//!   Default ─────────────────────────▶ Trial ───────────────────▶ Fallback
//!           ◀─────────────────────────       ◀───────────────────
//!            both nodes route directly     both have verified the direct route
//! ```
//!
//! - [`echo`]: one probe. [`measure`]: the probes of one path.
//! - [`signal`]: messages that let both ends of a path change together.
//! - [`state`]: the decisions (pure). [`prober`]: runs the measurements, by a [`schedule`].
//! - [`detector`]: which peers' backends get no new connections (pure).
//! - [`report`]: the status check and the metrics.

pub(crate) mod detector;
pub(crate) mod echo;
mod measure;
mod prober;
mod report;
mod schedule;
mod signal;
mod state;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use pintle_kube_types::cidr::nth;

pub use prober::Prober;
pub use report::PathReport;
pub(crate) use report::PathStatus;

/// How pod traffic reaches a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Direct,
    Vxlan,
    WireGuard,
}

impl Transport {
    /// The address of a `podCIDR` that is routed over this transport in a trial or fallback. No pod gets it.
    pub(super) fn probe_address(self, pods: IpNet) -> IpAddr {
        match self {
            Self::Direct => pods.broadcast(),
            Self::Vxlan | Self::WireGuard => pods.network(),
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Direct => "a direct route",
            Self::Vxlan => "VXLAN",
            Self::WireGuard => "WireGuard",
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Direct if the peer is on a link of this node, else VXLAN.
    #[default]
    Default,
    /// The same, and both transports are probed.
    Trial,
    /// VXLAN, and both transports are probed.
    Fallback,
}

/// What the probes have decided for a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    pub(crate) mode: Mode,
    /// The measured MTU, if larger packets are lost.
    pub(crate) mtu: Option<u32>,
}

/// By the peer's `podCIDR`.
pub type Choices = BTreeMap<IpNet, Choice>;

/// The route to one `podCIDR` of another node, as it is in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    pub(crate) node: String,
    /// The peer's InternalIP, or its ExternalIP behind NAT.
    pub(crate) address: Ipv4Addr,
    pub(crate) own_pods: IpNet,
    pub(crate) pods: IpNet,
    pub(crate) transport: Transport,
    /// Whether the kernel accepts a direct route.
    pub(crate) is_on_link: bool,
    /// What this node's links and routes allow.
    pub(crate) link_mtu: u32,
    /// The index of the VXLAN link, if there is one.
    pub(crate) overlay: Option<u32>,
    pub(crate) choice: Choice,
}

impl Path {
    /// The route's MTU.
    pub(crate) fn mtu(&self) -> u32 {
        let measured = self.choice.mtu.unwrap_or(u32::MAX);
        measured.max(minimum_mtu(self.pods)).min(self.link_mtu)
    }
}

/// The node's own address in its `podCIDR`.
pub(crate) fn gateway(pods: IpNet) -> IpAddr {
    nth(pods, 1).unwrap_or(pods.network())
}

/// The packet size that every host of a family accepts (RFC 791, RFC 8200).
pub(super) fn minimum_mtu(family: IpNet) -> u32 {
    match family {
        IpNet::V4(_) => 576,
        IpNet::V6(_) => 1_280,
    }
}
