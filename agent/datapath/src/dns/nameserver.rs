//! The address of an upstream nameserver.

use std::net::SocketAddr;
use std::str::FromStr;
use std::{fmt, io};

use nix::net::if_::if_nametoindex;
use pintle_kube_types::cluster_dns::PORT;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

const NO_ZONE: &str = "a link-local address needs an interface, as in fe80::1%eth0";

/// `ADDRESS:PORT`, or `[ADDRESS%ZONE]:PORT` with the name or index of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nameserver {
    address: SocketAddr,
    zone: Option<String>,
}

/// A text that is not a [`Nameserver`].
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid address {0}: expected an address and a port, such as 192.0.2.53:53 or [fe80::1%eth0]:53"
)]
pub struct InvalidNameserver(String);

impl Nameserver {
    /// Parses `ADDRESS[%ZONE]`.
    pub(super) fn from_resolv_conf(text: &str) -> Option<Self> {
        let (address, zone) = text.split_once('%').unwrap_or((text, ""));
        let address = SocketAddr::new(address.parse().ok()?, PORT);
        let zone = (address.is_ipv6() && !zone.is_empty()).then(|| zone.to_owned());
        Some(Self { address, zone })
    }

    /// Without the zone.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// With the zone's current index: an interface may appear late, or be recreated.
    pub(super) fn destination(&self) -> io::Result<SocketAddr> {
        let mut destination = self.address;
        if let SocketAddr::V6(address) = &mut destination
            && self.is_link_local()
        {
            let zone = self
                .zone
                .as_deref()
                .ok_or_else(|| io::Error::other(NO_ZONE))?;
            address.set_scope_id(zone.parse().or_else(|_| if_nametoindex(zone))?);
        }
        Ok(destination)
    }

    /// Whether it is link-local without an interface. That parses, because stored settings of 0.2.0 may have it.
    pub fn lacks_zone(&self) -> bool {
        self.is_link_local() && self.zone.is_none()
    }

    fn is_link_local(&self) -> bool {
        matches!(self.address, SocketAddr::V6(address) if address.ip().is_unicast_link_local())
    }
}

impl From<SocketAddr> for Nameserver {
    fn from(address: SocketAddr) -> Self {
        Self {
            address,
            zone: None,
        }
    }
}

impl FromStr for Nameserver {
    type Err = InvalidNameserver;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let zone = text
            .split_once('%')
            .and_then(|(_, rest)| rest.split_once(']'));
        let zone = zone
            .map(|(zone, _)| zone)
            .filter(|zone| (1..libc::IFNAMSIZ).contains(&zone.len()));
        let plain = zone.map(|zone| text.replacen(&format!("%{zone}"), "", 1));
        let Ok(address) = plain.as_deref().unwrap_or(text).parse() else {
            return Err(InvalidNameserver(text.to_owned()));
        };
        Ok(Self {
            address,
            zone: zone.map(str::to_owned),
        })
    }
}

impl<'de> Deserialize<'de> for Nameserver {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

impl Serialize for Nameserver {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Display for Nameserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(f, "[{}%{zone}]:{}", self.address.ip(), self.address.port()),
            None => self.address.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_is_a_name_or_an_index() {
        for (text, destination) in [
            ("192.0.2.1:53", "192.0.2.1:53"),
            ("[2001:db8::1]:5353", "[2001:db8::1]:5353"),
            ("[fe80::1%lo]:53", "[fe80::1%1]:53"),
            ("[fe80::1%7]:53", "[fe80::1%7]:53"),
        ] {
            let server: Nameserver = text.parse().unwrap();
            assert_eq!(server.to_string(), text);
            assert_eq!(server.destination().unwrap().to_string(), destination);
        }
    }

    #[test]
    fn an_unusable_address_is_an_error() {
        for text in [
            "192.0.2.1",
            "192.0.2.1%lo:53",
            "[fe80::1%]:53",
            "[fe80::1%longer-than-ifnamsiz]:53",
        ] {
            assert!(text.parse::<Nameserver>().is_err(), "{text}");
        }
        for (text, reason) in [("fe80::1", NO_ZONE), ("fe80::1%absent0", "No such device")] {
            let error = Nameserver::from_resolv_conf(text)
                .unwrap()
                .destination()
                .unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}
