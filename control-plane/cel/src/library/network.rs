//! Kubernetes' libraries for URLs, IP addresses and CIDRs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use ipnet::IpNet;

use super::{Declarations, Opaque};
use crate::estimate::traversal;
use crate::meter::{ITEM, Meter};
use crate::url::Url;
use crate::value::{Map, Res, Val, failed, no_overload};

pub(crate) const FUNCTIONS: Declarations = &[
    ("isURL isIP isCIDR ip.isCanonical", "string -> bool"),
    ("url", "string -> URL"),
    (
        "getScheme getHost getHostname getPort getEscapedPath",
        ".URL -> string",
    ),
    ("getQuery", ".URL -> {string:[string]}"),
    ("ip", "string -> IP; .CIDR -> IP"),
    ("family", ".IP -> int"),
    (
        "isUnspecified isLoopback isLinkLocalMulticast isLinkLocalUnicast isGlobalUnicast",
        ".IP -> bool",
    ),
    ("cidr", "string -> CIDR"),
    ("containsIP", ".CIDR string -> bool; .CIDR IP -> bool"),
    ("containsCIDR", ".CIDR string -> bool; .CIDR CIDR -> bool"),
    ("prefixLength", ".CIDR -> int"),
    ("masked", ".CIDR -> CIDR"),
];

fn ip(text: &str) -> Res<IpAddr> {
    let (address, zone) = text.split_once('%').unwrap_or((text, ""));
    match address.parse() {
        Ok(IpAddr::V6(_)) if !zone.is_empty() => Err(failed(format!(
            "IP address {text:?} with zone value is not allowed"
        ))),
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => Err(failed(format!(
            "IPv4-mapped IPv6 address {text:?} is not allowed"
        ))),
        Ok(ip) if address == text => Ok(ip),
        _ => Err(failed(format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        ))),
    }
}

fn cidr(text: &str) -> Res<IpNet> {
    let parsed = pintle_kube_types::cidr::parse_strict(text)
        .filter(|net| net.addr().to_canonical() == net.addr());
    parsed.ok_or_else(|| {
        failed(format!(
            "network address parse error during conversion from string: invalid CIDR {text:?}"
        ))
    })
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    match args {
        [Val::Str(text)] => {
            meter.charge(traversal(text.len() as u64))?;
            Ok(match name {
                "isURL" => Val::Bool(Url::parse(text).is_ok()),
                "isIP" => Val::Bool(ip(text).is_ok()),
                "isCIDR" => Val::Bool(cidr(text).is_ok()),
                "ip.isCanonical" => Val::Bool(ip(text)?.to_string() == **text),
                "url" => Opaque::Url(Url::parse(text).map_err(|why| {
                    failed(format!(
                        "URL parse error during conversion from string: {why}"
                    ))
                })?)
                .into(),
                "ip" => Opaque::Ip(ip(text)?).into(),
                "cidr" => Opaque::Cidr(cidr(text)?).into(),
                _ => return Err(no_overload()),
            })
        }
        [Val::Opaque(target), rest @ ..] => {
            meter.charge(
                1 + rest
                    .iter()
                    .map(|other| traversal(other.size()))
                    .sum::<u64>(),
            )?;
            method(name, target, rest, meter)
        }
        _ => Err(no_overload()),
    }
}

fn method<'a>(name: &str, target: &Opaque, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    Ok(match (name, target, args) {
        ("getScheme", Opaque::Url(url), []) => Val::string(&*url.scheme),
        ("getHost", Opaque::Url(url), []) => Val::string(&*url.host),
        ("getHostname", Opaque::Url(url), []) => Val::string(url.host_and_port().0),
        ("getPort", Opaque::Url(url), []) => Val::string(url.host_and_port().1),
        ("getEscapedPath", Opaque::Url(url), []) => Val::string(url.escaped_path()),
        ("getQuery", Opaque::Url(url), []) => {
            let (mut values, mut map) = (BTreeMap::<_, Vec<_>>::new(), Map::default());
            for (key, value) in url.query() {
                meter.work(8 * ITEM)?;
                values.entry(key).or_default().push(Val::string(value));
            }
            for (key, values) in values {
                map.insert(Val::string(key), Val::list(values)?, meter)?;
            }
            Val::Map(Rc::new(map))
        }
        ("family", Opaque::Ip(ip), []) => Val::Int(if ip.is_ipv4() { 4 } else { 6 }),
        ("isUnspecified", Opaque::Ip(ip), []) => Val::Bool(ip.is_unspecified()),
        ("isLoopback", Opaque::Ip(ip), []) => Val::Bool(ip.is_loopback()),
        ("isLinkLocalUnicast", Opaque::Ip(ip), []) => Val::Bool(is_link_local(*ip)),
        ("isLinkLocalMulticast", Opaque::Ip(IpAddr::V4(ip)), []) => {
            Val::Bool(ip.octets()[..3] == [224, 0, 0])
        }
        ("isLinkLocalMulticast", Opaque::Ip(IpAddr::V6(ip)), []) => {
            Val::Bool(ip.segments()[0] & 0xff0f == 0xff02)
        }
        ("isGlobalUnicast", Opaque::Ip(ip), []) => {
            let is_broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
            Val::Bool(
                !(is_broadcast
                    || ip.is_unspecified()
                    || ip.is_loopback()
                    || ip.is_multicast()
                    || is_link_local(*ip)),
            )
        }
        ("ip", Opaque::Cidr(cidr), []) => Opaque::Ip(cidr.addr()).into(),
        ("prefixLength", Opaque::Cidr(cidr), []) => Val::Int(cidr.prefix_len().into()),
        ("masked", Opaque::Cidr(cidr), []) => Opaque::Cidr(cidr.trunc()).into(),
        ("containsIP", Opaque::Cidr(outer), [Val::Str(text)]) => {
            Val::Bool(outer.contains(&ip(text)?))
        }
        ("containsCIDR", Opaque::Cidr(outer), [Val::Str(text)]) => {
            Val::Bool(outer.contains(&cidr(text)?))
        }
        ("containsIP", Opaque::Cidr(outer), [Val::Opaque(other)])
            if let Opaque::Ip(ip) = &**other =>
        {
            Val::Bool(outer.contains(ip))
        }
        ("containsCIDR", Opaque::Cidr(outer), [Val::Opaque(other)])
            if let Opaque::Cidr(inner) = &**other =>
        {
            Val::Bool(outer.contains(inner))
        }
        _ => return Err(no_overload()),
    })
}
