//! Address selection and the interface settings, on hosts that are written as text.

use super::*;

/// One link per `;`: its name, which also gives its kind, then addresses with an optional `=STATE`.
pub(crate) fn host(text: &str) -> HostLinks {
    let address = |word: &str| {
        let (net, state) = word.split_once('=').unwrap_or((word, ""));
        let net: IpNet = net.parse().unwrap();
        let state = match state {
            "" => AddressState::Permanent,
            "dynamic" => AddressState::Dynamic,
            "temporary" => AddressState::Temporary,
            "deprecated" => AddressState::Deprecated,
            _ => AddressState::Tentative,
        };
        HostAddress {
            ip: net.addr(),
            subnet: net.trunc(),
            state,
        }
    };
    let link = |(line, index): (&str, u32)| {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap();
        HostLink {
            index,
            name: name.to_owned(),
            kind: match &name[..2] {
                "lo" => LinkKind::Loopback,
                "wg" => LinkKind::Layer3,
                "br" => LinkKind::Bridge,
                "ib" => LinkKind::Unsupported,
                _ => LinkKind::Ethernet,
            },
            is_up: name != "down",
            is_port: name.starts_with("port"),
            is_stub: name == "lo",
            addresses: words.map(address).collect(),
            ..HostLink::default()
        }
    };
    text.split(';').zip(1..).map(link).collect()
}

pub(crate) fn settings(exclude: &str, close: &str) -> InterfaceSettings {
    let patterns = |text: &str| -> Vec<InterfacePattern> {
        text.split_whitespace()
            .map(|it| it.to_owned().try_into().unwrap())
            .collect()
    };
    InterfaceSettings {
        exclude: patterns(exclude),
        close: patterns(close),
        ..InterfaceSettings::default()
    }
}

#[test]
fn the_ipv6_address_is_the_most_durable_one() {
    let select = |text: &str| {
        host(text).node_ipv6(
            [10, 0, 0, 1].into(),
            &NodeRoutes::default(),
            &settings("", "public"),
        )
    };
    for rest in [
        "fd00::9/64=deprecated fd00::8/64=tentative fd00::7/64=temporary fd00::1/64=dynamic",
        "fe80::9/64 fd00::9/64=dynamic fd00::1/64 fd00::8/64",
        "fd00::9/128 fd00::1/64=dynamic",
        "fd00::1/128=dynamic; eth1 fd01::9/64",
        "; br0 fd01::9/64; down fd02::9/64; public fd03::9/64; wg0 fd04::9/64; eth1 fd00::1/64",
    ] {
        assert_eq!(
            select(&format!("eth0 10.0.0.1/24 {rest}")),
            "fd00::1".parse().ok(),
            "{rest}"
        );
    }
    assert_eq!(select("wg0 10.0.0.1/24; eth0 fd00::1/64"), None);
    assert_eq!(select("eth0 10.0.0.1/24 fd00::9/128=deprecated"), None);
}

#[test]
fn a_host_without_routes_takes_the_address_of_a_nic() {
    let links = host(
        "lo 127.0.0.1/8; down 10.1.0.1/24; br0 172.17.0.1/16; public 10.2.0.1/24; usb0 169.254.0.2/16; \
        eth0 10.0.0.9/32 10.0.0.1/24=dynamic",
    );
    let settings = settings("public", "");
    assert_eq!(links.any_ipv4(&settings), Some([10, 0, 0, 1].into()));
    assert_eq!(host("lo 127.0.0.1/8").any_ipv4(&settings), None);
}

#[test]
fn an_entry_without_effect_is_refused_or_reported() {
    for text in [
        "",
        "eth0,eth1",
        "eth0:1",
        "e*0",
        "eth[01]",
        "!eth0",
        "a-name-of-16-byte",
    ] {
        InterfacePattern::try_from(text.to_owned()).unwrap_err();
    }
    let links = host("lo; port0; port1; br0 10.0.0.1/24; ib0 10.1.0.1/24");
    assert_eq!(settings("ib0 tun*", "br*").problems(&links), [""; 0]);
    assert_eq!(
        settings("eht0", "port* ib0 eht*").problems(&links),
        [
            "excludeInterfaces: eht0 has no effect: no interface has this name",
            "closeInterfaces: port* has no effect: name the bond or bridge instead of its ports",
            "closeInterfaces: eht* has no effect: no interface has this name",
            "ib0 is not closed: its link type is not supported",
        ]
    );
}
