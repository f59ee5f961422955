//! What an interface's driver does with programs that see frames before the kernel has made packets of
//! them (XDP).
//!
//! Watches and changes nothing: it asks the kernel when it is asked, by the netlink family `netdev`
//! (Documentation/netlink/specs/netdev.yaml), which Linux 6.3 has. Before that trying tells; but for a
//! veth, which takes every program and may then lose what that sends. Who reacts next: the Service data
//! path, which has a program for clients outside.

use std::io;

use libc::NETLINK_GENERIC;
use netlink_packet_route::link::InfoKind;

use crate::links::{HostLink, LinkKind, XdpMode};
use crate::netlink::{Netlink, NetlinkError, generic, raw};

/// The request for what a device can.
const GET_DEVICE: u8 = 1;
const DEVICE_INDEX: u16 = 1;
const DEVICE_FEATURES: u16 = 3;
/// Programs run in the driver.
const BASIC: u64 = 1;
/// Frames that programs redirect to the interface go out.
const TRANSMITS: u64 = 4;

/// How programs send frames out again by the interface they came by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Driver {
    /// As all network cards do it.
    Card,
    /// Like to any other interface.
    Veth,
}

/// Why no program is to run in a driver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Hindrance {
    /// The operator has said so.
    #[error("`xdp` is off")]
    Off,
    /// The named driver is not known to be harmless.
    #[error("XDP may reset the link with {0}, so it needs `xdp: on`")]
    MayReset(String),
    /// The driver hides from programs which of the interface's networks a frame is from.
    #[error("it has VLAN subinterfaces")]
    Vlans,
    /// There is no such thing in the driver.
    #[error("its driver does not support XDP")]
    Driver,
    /// A veth whose other end does not look for frames.
    #[error("the veth peer does not accept XDP frames; hint: enable GRO on the peer")]
    OtherEnd,
    /// The kernel does not tell of what is at the other end of a veth.
    #[error("it is a veth, and detecting its XDP support requires Linux 6.3")]
    Unknown,
    /// The interface is gone, or nothing can be asked.
    #[error("its driver is unknown")]
    Netlink(#[from] NetlinkError),
    /// The kernel answers something else.
    #[error("its driver's XDP features are unknown")]
    Features(#[source] io::Error),
}

impl Driver {
    /// The driver of a link, if the setting allows attaching a program to it.
    ///
    /// Only veth is known to be harmless. Intel's, Broadcom's and Mellanox's drivers restart the port, several refuse jumbo
    /// frames afterwards, `virtio_net` gives up receive offloads, and a bond passes the program on to all its ports.
    pub(crate) fn permitted(mode: XdpMode, link: &HostLink) -> Result<Self, Hindrance> {
        if mode == XdpMode::Off {
            return Err(Hindrance::Off);
        }
        match Self::of(link.index)? {
            Self::Card if mode == XdpMode::Auto => Err(Hindrance::MayReset(describe(link))),
            driver => Ok(driver),
        }
    }

    /// Of an interface in the caller's network namespace.
    pub(crate) fn of(index: u32) -> Result<Self, Hindrance> {
        let links = Netlink::open()?.links()?;
        if links
            .iter()
            .any(|link| link.kind == Some(InfoKind::Vlan) && link.peer == Some(index))
        {
            return Err(Hindrance::Vlans);
        }
        let is_veth = links
            .iter()
            .any(|link| link.index == index && link.kind == Some(InfoKind::Veth));
        let features = features(index).map_err(Hindrance::Features)?;
        match features {
            Some(features) if features & BASIC == 0 => Err(Hindrance::Driver),
            Some(features) if is_veth && features & TRANSMITS == 0 => Err(Hindrance::OtherEnd),
            None if is_veth => Err(Hindrance::Unknown),
            _ if is_veth => Ok(Self::Veth),
            _ => Ok(Self::Card),
        }
    }
}

/// Names a link's driver in a message.
pub(super) fn describe(link: &HostLink) -> String {
    let path = std::fs::read_link(format!("/sys/class/net/{}/device/driver", link.name));
    match path.as_deref().ok().and_then(std::path::Path::file_name) {
        Some(name) => format!("the driver {}", name.display()),
        None if link.kind == LinkKind::Bond => "the drivers of the bond's ports".to_owned(),
        None => "this driver".to_owned(),
    }
}

/// `None`: this kernel does not tell.
fn features(index: u32) -> io::Result<Option<u64>> {
    let socket = raw::connect(NETLINK_GENERIC)?;
    let family = match generic::family(&socket, c"netdev") {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(None),
        family => family?,
    };
    let device = (DEVICE_INDEX, &index.to_ne_bytes()[..]);
    let features = generic::query(&socket, (family, GET_DEVICE), device, DEVICE_FEATURES)?;
    Ok(Some(u64::from_ne_bytes(features)))
}
