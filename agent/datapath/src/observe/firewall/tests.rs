//! Real rules in a network namespace: what is reported, and that the suggested command ends the report.

use std::process::Command;

use super::*;
use crate::iptables::accept;
use crate::nft::host;
use crate::service::{ExposedPort, Uplink};

const PODS: &str = "10.244.0.0/16";

fn shell(command: &str) {
    let status = Command::new("sh").args(["-ec", command]).status().unwrap();
    assert!(status.success(), "{command}");
}

/// Runs `test` in a new network namespace with a gateway, an uplink and these rules.
fn with_rules(rules: &str, test: impl FnOnce() + Send) {
    if !(pintle_needs::root() && pintle_needs::programs(&["ip", "nft", "iptables"])) {
        return;
    }
    pintle_lab::Netns::bare().unwrap().run(|| {
        shell(
            "ip link add pt7e57gw type veth peer name eth0; ip link set eth0 up
            ip address add 10.244.0.1/32 dev pt7e57gw; ip route add default dev eth0",
        );
        shell(rules);
        test();
    });
}

fn check() -> Check {
    let firewall = Firewall::read(vec![PODS.parse().unwrap()]);
    let dns = "10.96.0.10".parse().unwrap();
    firewall.check("7e571a9e", dns, None).unwrap()
}

fn assert_open() {
    let check = check();
    assert_eq!(check.detail, "no rule drops pod DNS or egress");
    assert_eq!((check.health(), check.hint.as_str()), (Health::Ok, ""));
}

fn assert_opened_by_hint(rules: &str, detail: &str) {
    with_rules(rules, || {
        let check = check();
        assert_eq!(check.detail, detail);
        assert_eq!(check.health(), Health::Degraded);
        shell(&check.hint);
        assert_open();
    });
}

#[test]
fn iptables_chains_are_named_with_either_backend() {
    for tool in ["iptables-nft", "iptables-legacy"] {
        // Docker's rules.
        assert_opened_by_hint(
            &format!(
                "{tool} -P FORWARD DROP; {tool} -N DOCKER-USER; {tool} -A DOCKER-USER -j RETURN
                {tool} -A FORWARD -j DOCKER-USER
                {tool} -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
                {tool} -A FORWARD -i docker0 ! -o docker0 -j ACCEPT"
            ),
            &format!("pod egress is dropped by {tool} chain FORWARD (policy)"),
        );
        assert_opened_by_hint(
            &format!(
                "{tool} -N deny; {tool} -A deny -p udp -j REJECT
                {tool} -A INPUT -p udp -m multiport --dports 1:52,54 -m comment --comment 'a -j \"b' -j ACCEPT
                {tool} -A INPUT -i pt+ ! -s 192.0.2.0/24 -g deny"
            ),
            &format!("pod DNS is dropped by {tool} chain deny"),
        );
    }
}

#[test]
fn nftables_chains_are_named() {
    let rules = r#"nft -f - <<'END'
        table inet filter {
            set trusted { type ipv4_addr; flags interval; elements = { 10.0.0.0/9, 10.245.0.1-10.245.0.9 }; }
            chain closed { meta l4proto { tcp, udp } th dport < 1024 counter reject; }
            chain input {
                type filter hook input priority 0
                ct state vmap { established : accept, invalid : drop }
                iif lo accept
                ip6 saddr != ::1 accept
                icmp type echo-request limit rate 5/second accept
                ip saddr @trusted accept
                tcp dport { 22, 80-90 } accept
                iifname "pt*" fib daddr type local jump closed
            }
            chain forward { type filter hook forward priority 0; policy drop; ct status dnat accept; }
        }
END"#;
    assert_opened_by_hint(
        rules,
        "pod DNS is dropped by nftables chain inet filter closed; \
         pod egress is dropped by nftables chain inet filter forward (policy)",
    );
    // iptables-nft cannot list a table to which nft has added a rule.
    assert_opened_by_hint(
        "iptables-nft -P FORWARD DROP; nft add rule ip filter FORWARD ct state established accept",
        "pod egress is dropped by nftables chain ip filter FORWARD (policy)",
    );
}

#[test]
fn a_chain_that_lets_pods_out_but_no_node_in_is_named() {
    let protocol = u8::from(crate::netlink::ROUTE_PROTOCOL);
    let peer = format!(
        "ip route add 10.244.1.0/24 via 192.0.2.2 dev eth0 onlink proto {protocol} metric 0xfe571a9e"
    );
    for (rules, chain) in [
        (
            "iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -i pt+ -j ACCEPT
            iptables-nft -A FORWARD -m state --state ESTABLISHED -j ACCEPT",
            "iptables-nft chain FORWARD",
        ),
        (
            "nft 'table inet t { chain f { type filter hook forward priority 0; policy drop
            ct state established accept; ip saddr 10.244.0.0/16 accept; }; }'",
            "nftables chain inet t f",
        ),
    ] {
        assert_opened_by_hint(
            &format!("{peer}; {rules}"),
            &format!("pod ingress from other nodes is dropped by {chain} (policy)"),
        );
    }
}

#[test]
fn rules_that_let_pods_pass_or_cannot_be_evaluated_raise_no_alarm() {
    with_rules("true", assert_open);
    with_rules(
        "iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -i pt+ -j ACCEPT
        iptables-nft -A FORWARD -m state --state ESTABLISHED -j ACCEPT
        iptables-nft -I FORWARD -d 192.168.0.0/16 -j DROP
        iptables-nft -A INPUT -m mark --mark 7 -j DROP",
        assert_open,
    );
    with_rules(
        "iptables-nft -P INPUT DROP; iptables-nft -A INPUT -m mark ! --mark 7 -j ACCEPT",
        || {
            let check = check();
            assert_eq!(check.health(), Health::Ok);
            assert!(check.detail.starts_with("pod DNS may be dropped by"));
        },
    );
}

/// These programs would overwrite rules that are added past them.
#[test]
fn ufw_and_firewalld_get_their_own_commands() {
    with_rules(
        "iptables-nft -P INPUT DROP; iptables-nft -P FORWARD DROP; iptables-nft -N ufw-user-input
        iptables-nft -A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        || {
            let wanted = format!(
                "ufw prepend allow from {PODS} to any port 53 proto udp && \
                 ufw prepend allow from {PODS} to any port 53 proto tcp && \
                 ufw route prepend allow from {PODS}"
            );
            assert_eq!(check().hint, wanted);
        },
    );
    with_rules(
        "nft 'table inet firewalld { chain filter_INPUT { type filter hook input priority 10; reject; }; }'",
        || {
            let wanted = format!(
                "firewall-cmd --permanent --zone=trusted --add-source={PODS} && firewall-cmd --reload"
            );
            assert_eq!(check().hint, wanted);
        },
    );
}

fn add_accept_rules() {
    for_each_tool(|tool| accept::install(tool, "7e571a9e")).unwrap();
}

#[test]
fn the_accept_rule_opens_nothing_for_pods_and_leaves_no_trace() {
    with_rules("true", || {
        add_accept_rules();
        shell(
            "iptables-nft -C FORWARD -j PINTLE-7e571a9e; nft list ruleset | unshare --net nft -f -",
        );
        assert!(!host::has_rules());
        host::remove_accept_rules("7e571a9e").unwrap();
        assert_eq!(crate::nft::tables(), [""; 0]);

        shell("iptables-nft -P FORWARD DROP; iptables-legacy -A FORWARD -j REJECT");
        add_accept_rules();
        shell("iptables-legacy -S FORWARD 1 | grep -q PINTLE-7e571a9e");
        assert_eq!(check().health(), Health::Degraded);
        host::remove_accept_rules("7e571a9e").unwrap();
        shell("! { iptables-nft-save; iptables-legacy-save; } | grep PINTLE");
        shell("iptables-nft -S FORWARD | grep -q DROP");
    });
}

/// Whether the fast path would skip a rule, and whether the rules close a marked and an unmarked NodePort.
#[test]
fn rules_are_noticed_and_the_ports_that_they_close_are_named() {
    let chain = |hook: &str, rules: &str| {
        format!("nft 'table inet t {{ chain c {{ type filter hook {hook}; {rules}; }}; }}'")
    };
    let (forward, raw) = ("forward priority 0", "prerouting priority raw");
    let (open, closed) = ([false; 2], [true; 2]);
    for (rules, has_rules, wanted) in [
        (chain(forward, "policy accept"), false, open),
        (chain("input priority 0", "policy drop"), false, open),
        (
            "iptables-legacy -t nat -A POSTROUTING -j MASQUERADE".to_owned(),
            false,
            open,
        ),
        (chain(forward, "policy drop"), true, closed),
        (
            chain(forward, "policy drop; ct status dnat accept"),
            true,
            open,
        ),
        (
            chain(
                forward,
                "policy drop; meta l4proto tcp ct original proto-dst 30080 accept",
            ),
            true,
            open,
        ),
        (chain(forward, "ip saddr 192.0.2.9 drop"), true, open),
        (chain(forward, "ip saddr 192.0.2.0/24 drop"), true, closed),
        (chain(raw, "tcp dport 30080 drop"), true, closed),
        (chain(raw, "tcp dport 80 drop"), true, open),
        (
            chain("prerouting priority 0", "tcp dport 30080 drop"),
            true,
            open,
        ),
        (
            "iptables-nft -P FORWARD DROP".to_owned(),
            true,
            [false, true],
        ),
        (
            "iptables-legacy -A FORWARD -j REJECT".to_owned(),
            true,
            [false, true],
        ),
        (
            "iptables-legacy -t raw -A PREROUTING -p tcp --dport 30080 -j DROP".to_owned(),
            true,
            closed,
        ),
        (
            "iptables-nft -A FORWARD -p tcp -j REJECT --reject-with tcp-reset".to_owned(),
            true,
            [false, true],
        ),
        (
            chain(forward, "policy drop").replace("inet t", "inet pintle-guard"),
            true,
            closed,
        ),
        (
            "iptables-nft -N PINTLE-BAN; iptables-nft -A PINTLE-BAN -s 192.0.2.0/24 -j DROP; \
             iptables-nft -A FORWARD -j PINTLE-BAN"
                .to_owned(),
            true,
            closed,
        ),
        (
            "iptables-nft -t mangle -A FORWARD -m conntrack --ctstate DNAT -j DROP".to_owned(),
            true,
            closed,
        ),
    ] {
        with_rules(
            &format!("ip address add 192.0.2.1/24 dev eth0; {rules}"),
            || {
                add_accept_rules();
                assert_eq!(host::has_rules(), has_rules, "{rules}");
                let firewall = Firewall::read(vec![PODS.parse().unwrap()]);
                let uplink = Uplink::of([192, 0, 2, 1].into()).unwrap();
                let found = [true, false].map(|is_marked| {
                    let ports = [ExposedPort {
                        owner: "Service default/web".to_owned(),
                        frontend: "0.0.0.0:30080".parse().unwrap(),
                        protocol: TCP,
                        backends: vec!["10.244.0.2:80".parse().unwrap()],
                        is_marked,
                    }];
                    firewall.closed_ports(&ports, &uplink, "7e571a9e").count() > 0
                });
                assert_eq!(found, wanted, "{rules}");
            },
        );
    }
}

#[test]
fn names_stay_text_in_commands() {
    assert_eq!(quote("filter_IN-a.b"), "filter_IN-a.b");
    assert_eq!(quote("a'; $(b)\x1b"), r"'a'\''; $(b)?'");
}
