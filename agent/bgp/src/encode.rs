//! The messages that the speaker sends.

use std::net::IpAddr;

use ipnet::IpNet;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, FourOctetAsCapability, GracefulRestartAddressFamily, GracefulRestartCapability,
    MultiProtocolExtensionsCapability,
};
use netgauze_bgp_pkt::community::{Community as StandardCommunity, LargeCommunity};
use netgauze_bgp_pkt::iana::AS_TRANS;
use netgauze_bgp_pkt::nlri::{Ipv4UnicastAddress, Ipv6UnicastAddress};
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_bgp_pkt::path_attribute::AsPathSegmentType::AsSequence;
use netgauze_bgp_pkt::path_attribute::{
    As2PathSegment, As4Path, As4PathSegment, AsPath, Communities, LargeCommunities,
    LocalPreference, MpReach, MpUnreach, NextHop, Origin, PathAttribute,
    PathAttributeValue as Value,
};
use netgauze_bgp_pkt::update::BgpUpdateMessage;
use netgauze_iana::address_family::AddressType;
use pintle_util::sort::Order as _;

use crate::error::Error;
use crate::peer::{Attributes, Community, Config, Restart};

/// So many IPv6 host routes fit into one UPDATE beside the most communities.
pub(crate) const MAX_PREFIXES: usize = 128;
const MAX_RESTART_TIME: u16 = 0xfff;
const DEFAULT_LOCAL_PREF: u32 = 100;

pub(crate) fn family(address: IpAddr) -> AddressType {
    match address {
        IpAddr::V4(_) => AddressType::Ipv4Unicast,
        IpAddr::V6(_) => AddressType::Ipv6Unicast,
    }
}

/// An OPEN that offers the families of the next hops.
pub(crate) fn open(config: &Config, next_hops: &[IpAddr], flags: Restart) -> BgpMessage {
    let families = next_hops.iter().copied().map(family);
    let mut capabilities: Vec<_> = families
        .clone()
        .map(MultiProtocolExtensionsCapability::new)
        .map(BgpCapability::MultiProtocolExtensions)
        .collect();
    capabilities.push(BgpCapability::RouteRefresh);
    if config.restart_time > 0 {
        let preserved: Vec<_> = families
            .map(|it| GracefulRestartAddressFamily::new(flags.has_forwarded, it))
            .collect();
        // With the N bit (RFC 8538) the router would keep a dead node's routes after the hold time.
        let n_bit = false;
        let time = config.restart_time.min(MAX_RESTART_TIME);
        let restart = GracefulRestartCapability::new(flags.has_restarted, n_bit, time, preserved);
        capabilities.push(BgpCapability::GracefulRestartCapability(restart));
    }
    capabilities.push(BgpCapability::FourOctetAs(FourOctetAsCapability::new(
        config.local_asn,
    )));
    BgpMessage::Open(BgpOpenMessage::new(
        config.local_asn.try_into().unwrap_or(AS_TRANS),
        config.hold_time,
        config.router_id,
        [BgpOpenMessageParameter::new_capabilities(capabilities)],
    ))
}

/// An UPDATE that announces unicast prefixes of the next hop's family.
pub(crate) fn announce(
    config: &Config,
    four_octet_as: bool,
    next_hop: IpAddr,
    attributes: &Attributes,
    prefixes: &[IpNet],
) -> Result<BgpMessage, Error> {
    let mut values = vec![Value::Origin(Origin::IGP)];
    let path = [As4PathSegment::new(AsSequence, [config.local_asn])];
    if config.is_internal() {
        let preference = attributes.local_pref.unwrap_or(DEFAULT_LOCAL_PREF);
        values.push(Value::AsPath(AsPath::as4_path_segments([])));
        values.push(Value::LocalPreference(LocalPreference::new(preference)));
    } else if four_octet_as {
        values.push(Value::AsPath(AsPath::as4_path_segments(path)));
    } else {
        // RFC 6793, section 4.2.2.
        let asn = u16::try_from(config.local_asn);
        let segment = As2PathSegment::new(AsSequence, [asn.unwrap_or(AS_TRANS)]);
        values.push(Value::AsPath(AsPath::as2_path_segments([segment])));
        if asn.is_err() {
            values.push(Value::As4Path(As4Path::new(path)));
        }
    }
    values.push(match next_hop {
        IpAddr::V4(address) => Value::NextHop(NextHop::new(address)),
        IpAddr::V6(address) => Value::MpReach(MpReach::Ipv6Unicast {
            next_hop_global: address,
            next_hop_local: config.link_local,
            nlri: prefixes.iter().filter_map(ipv6).collect(),
        }),
    });
    let (mut standard, mut large) = (Vec::new(), Vec::new());
    for community in &attributes.communities {
        match *community {
            Community::Standard(value) => standard.push(StandardCommunity::new(value)),
            Community::Large(asn, first, second) => {
                large.push(LargeCommunity::new(asn, first, second));
            }
        }
    }
    if !standard.is_empty() {
        values.push(Value::Communities(Communities::new(standard)));
    }
    if !large.is_empty() {
        values.push(Value::LargeCommunities(LargeCommunities::new(large)));
    }
    // MP_REACH_NLRI first (RFC 7606, section 5.1), then by type.
    values.order_by_key(|it| {
        (
            !matches!(it, Value::MpReach(_)),
            it.path_attribute_type().map(u8::from),
        )
    });
    let attributes: Vec<_> = values
        .into_iter()
        .map(with_flags)
        .collect::<Result<_, _>>()?;
    let nlri: Vec<_> = prefixes.iter().filter_map(ipv4).collect();
    Ok(BgpMessage::Update(BgpUpdateMessage::new(
        [],
        attributes,
        nlri,
    )))
}

/// An UPDATE that withdraws prefixes of a family. Without prefixes it is the End-of-RIB marker.
pub(crate) fn withdraw(family: AddressType, prefixes: &[IpNet]) -> Result<BgpMessage, Error> {
    Ok(BgpMessage::Update(if family == AddressType::Ipv4Unicast {
        let withdrawn: Vec<_> = prefixes.iter().filter_map(ipv4).collect();
        BgpUpdateMessage::new(withdrawn, [], [])
    } else {
        let nlri = prefixes.iter().filter_map(ipv6).collect();
        let attribute = with_flags(Value::MpUnreach(MpUnreach::Ipv6Unicast { nlri }))?;
        BgpUpdateMessage::new([], [attribute], [])
    }))
}

pub(crate) fn is_unicast(prefix: &IpNet) -> bool {
    ipv4(prefix).is_some() || ipv6(prefix).is_some()
}

fn ipv4(prefix: &IpNet) -> Option<Ipv4UnicastAddress> {
    let IpNet::V4(prefix) = *prefix else {
        return None;
    };
    Some(Ipv4UnicastAddress::new(None, prefix.try_into().ok()?))
}

fn ipv6(prefix: &IpNet) -> Option<Ipv6UnicastAddress> {
    let IpNet::V6(prefix) = *prefix else {
        return None;
    };
    Some(Ipv6UnicastAddress::new(None, prefix.try_into().ok()?))
}

fn with_flags(value: Value) -> Result<PathAttribute, Error> {
    let optional = value.can_be_optional() == Some(true);
    let transitive = value.can_be_transitive() == Some(true);
    // Only our optional attributes can exceed 255 bytes.
    let extended_length = optional;
    PathAttribute::from(optional, transitive, false, extended_length, value)
        .map_err(|(_, error)| Error::Encode(format!("{error:?}").into()))
}
