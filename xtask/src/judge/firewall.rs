//! `cargo xtask judge --firewall`: loads each rule set on node B of both clusters, and compares which external clients
//! are served.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Netns, Wait, command};

use super::addresses::{POD_CIDRS, Slot, outside_ips};
use super::clusters::Clusters;
use super::history::{Condition, Family, Host, Node, Port, Protocol, Setting, Target};
use super::objects::{self, PODS, Scope};
use super::reference::{Attachment, Tools};
use super::site::wildcard;

/// The time after which a client counts as stopped. A lost SYN is not repeated in this time.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(800);
const TIMEOUT: Duration = Duration::from_secs(30);

/// What a rule set does to the clients. It guards against two clusters that fail alike.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    ServesAll,
    StopsSome,
    /// kube-proxy's accept rule comes before a rule that bans the first client, and Pintle's after it.
    BansOnlyOnPintle,
}

/// Shell functions with the rules of real programs.
const PROGRAMS: &str = r#"
docker() {
    $IPT -P FORWARD DROP; $IPT -N DOCKER; $IPT -N DOCKER-USER; $IPT -A DOCKER-USER -j RETURN
    $IPT -A DOCKER ! -i docker0 -o docker0 -j DROP
    $IPT -I FORWARD -i docker0 -j ACCEPT; $IPT -I FORWARD -o docker0 -j DOCKER
    $IPT -I FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    $IPT -I FORWARD -j DOCKER-USER
}
ufw() {
    $IPT -P FORWARD DROP; $IPT -N ufw-user-forward
    for chain in before after after-logging reject; do
        $IPT -N ufw-$chain-forward; $IPT -A FORWARD -j ufw-$chain-forward
    done
    $IPT -A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    $IPT -A ufw-before-forward -j ufw-user-forward
}
chain() { nft "table inet judge { chain $1 { type filter hook $1 priority $2; $3; }; }"; }
"#;

/// Each runs once for each family. `$BANNED` is the first client. The tables of iptables-legacy cannot be unloaded, so
/// they come last.
#[rustfmt::skip]
const RULE_SETS: [(Effect, &str); 19] = [
    (Effect::StopsSome, "$IPT -t raw -A PREROUTING -p tcp --dport 30000:32767 -j DROP"),
    (Effect::StopsSome, "$IPT -t mangle -A PREROUTING -s $BANNED -j DROP"),
    (Effect::StopsSome, "$IPT -t mangle -A FORWARD -s $BANNED -p udp -j DROP"),
    (Effect::StopsSome, "$IPT -P FORWARD DROP"),
    (Effect::StopsSome, "$IPT -I FORWARD -j DROP"),
    (Effect::StopsSome, "$IPT -A FORWARD -j REJECT"),
    (Effect::StopsSome, "$IPT -A INPUT -s $BANNED -j DROP"),
    (Effect::StopsSome, "docker"),
    (Effect::StopsSome, "docker; $IPT -I DOCKER-USER -i up0 -s $BANNED -j DROP"),
    (Effect::ServesAll, "docker; $IPT -A FORWARD -d $PODS -j ACCEPT"),
    (Effect::StopsSome, "ufw"),
    (Effect::BansOnlyOnPintle, "ufw; $IPT -A ufw-user-forward -s $BANNED -j DROP"),
    (Effect::StopsSome, "chain prerouting raw 'meta l4proto { tcp, udp } th dport 30000-32767 drop'"),
    (Effect::StopsSome, "chain forward filter 'policy drop; ct state established,related accept'"),
    (Effect::StopsSome, "chain forward filter 'meta l4proto tcp ct original proto-dst 80 drop'"),
    // As firewalld's default zone.
    (Effect::ServesAll, "chain forward 10 'ct state established,related accept; ct status dnat accept; ct state invalid drop; reject'"),
    (Effect::ServesAll, "chain input 10 \"ct state established,related accept; ct status dnat accept; $IP saddr $BANNED drop\"; chain forward 10 'ct state invalid drop'"),
    (Effect::StopsSome, "$IPT-legacy -t raw -A PREROUTING -s $BANNED -j DROP"),
    (Effect::StopsSome, "$IPT-legacy -A FORWARD -s $BANNED -j DROP"),
];

const UNDO: &str = r#"
printf '%s\n' "$SAVED" | $IPT-restore
$IPT -t raw -F; $IPT -t mangle -F PREROUTING; $IPT -t mangle -F FORWARD
nft 'table inet judge; delete table inet judge'
for table in $(cat /proc/net/${IP}_tables_names); do $IPT-legacy -t $table -F; done
"#;

/// An external client and what it connects to. The addresses are the same in both clusters.
struct Probe {
    client: u8,
    protocol: Protocol,
    to: SocketAddr,
    name: String,
}

impl Probe {
    fn exchange(&self) -> io::Result<()> {
        if self.protocol == Protocol::Tcp {
            let mut stream = TcpStream::connect_timeout(&self.to, CLIENT_TIMEOUT)?;
            stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
            return stream.read_exact(&mut [0]);
        }
        let family = Family::BOTH[usize::from(self.to.is_ipv6())];
        let socket = UdpSocket::bind((wildcard(family), 0))?;
        socket.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        socket.connect(self.to)?;
        socket.send(&[0])?;
        socket.recv(&mut [0]).map(drop)
    }
}

/// Responds with one byte until the judge ends.
fn serve(netns: &Netns, scope: Scope) -> Result<()> {
    let address = ("::", scope.slot.port(Port::Backend));
    if scope.protocol == Protocol::Tcp {
        let listener = netns.run(|| TcpListener::bind(address))?;
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _client_has_left = stream.write_all(&[0]);
            }
        });
    } else {
        let socket = netns.run(|| UdpSocket::bind(address))?;
        thread::spawn(move || {
            while let Ok((_, client)) = socket.recv_from(&mut [0]) {
                let _dropped = socket.send_to(&[0], client);
            }
        });
    }
    Ok(())
}

/// Creates a Service for each kind of backend in each protocol and family, and a pod with a `hostPort`.
fn expose(clusters: &mut Clusters) -> Result<(Vec<Probe>, Attachment)> {
    let kinds: [(Host, &[Setting]); 4] = [
        (Host::Pod(Node::B), &[]),
        (Host::Pod(Node::B), &[Setting::ExternalLocal]),
        (Host::Pod(Node::A), &[]),
        (Host::Node(Node::B), &[]),
    ];
    let (mut targets, mut slot) = (Vec::new(), Slot(0));
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for (family, (host, settings)) in Family::BOTH
            .iter()
            .flat_map(|it| kinds.map(|kind| (*it, kind)))
        {
            let scope = Scope {
                slot,
                protocol,
                family,
            };
            let ip = clusters.ips(host)[family.index()];
            clusters.store(&scope.service(0, settings))?;
            clusters.enqueue(&slot.name(0), scope.status(0));
            clusters.store(&scope.slice(0, &[objects::endpoint(host, ip, Condition::Ready)]))?;
            for site in &clusters.sites {
                serve(&site.hosts[&host].netns, scope)?;
            }
            for target in [
                Target::NodePort(0, Node::B),
                Target::LoadBalancer(0),
                Target::ClusterIp(0),
            ] {
                targets.push((scope, target, format!("{host:?} {settings:?}")));
            }
            slot.0 += 1;
        }
    }
    let scopes = Family::BOTH.map(|family| Scope {
        slot,
        protocol: Protocol::Tcp,
        family,
    });
    let (name, host, ports) = ("host-port", Host::OwnPod(Node::B), scopes[0].host_ports());
    clusters
        .api
        .create(PODS, &objects::pod(name, host, &ports))?;
    let (stacks, attachment) = clusters.mirror_pod(name, host, &ports)?;
    stacks
        .iter()
        .try_for_each(|it| serve(&it.netns, scopes[0]))?;
    targets.extend(scopes.map(|it| (it, Target::HostPort(Node::B), name.to_owned())));
    clusters.synchronize()?;

    let probe = |client, (scope, target, backend): &(Scope, Target, String)| Probe {
        client,
        protocol: scope.protocol,
        to: clusters.sites[0].address(*scope, *target),
        name: format!(
            "client {client}: {:?} {:?} {target:?} to {backend}",
            scope.protocol, scope.family
        ),
    };
    let probes = targets.iter().flat_map(|it| [probe(0, it), probe(1, it)]);
    Ok((probes.collect(), attachment))
}

/// The indexes of the probes that each cluster does not serve.
fn stopped(clusters: &Clusters, probes: &[Probe]) -> [BTreeSet<usize>; 2] {
    thread::scope(|scope| {
        let running = clusters.sites.each_ref().map(|site| {
            let start = |probe| {
                let probe: &Probe = probe;
                let netns = &site.hosts[&Host::Outside(probe.client)].netns;
                scope.spawn(move || netns.run(|| probe.exchange()).is_ok())
            };
            probes.iter().map(start).collect::<Vec<_>>()
        });
        running.map(|clients| {
            let served = clients.into_iter().map(|it| it.join().unwrap_or(false));
            let stopped = served.enumerate().filter(|(_, is_served)| !is_served);
            stopped.map(|(index, _)| index).collect()
        })
    })
}

/// Waits until the clusters agree, and returns how many clients kube-proxy and Pintle stop.
fn compare(clusters: &Clusters, probes: &[Probe], effect: Effect) -> Result<[usize; 2]> {
    let host = format!("{:?}", Host::Node(Node::B));
    let is_banned = |it: &usize| probes[*it].client == 0 && !probes[*it].name.contains(&host);
    Wait::up_to(TIMEOUT).retry("the same clients to be served", || {
        let [reference, pintle] = stopped(clusters, probes);
        ensure!(
            reference.is_empty() == (effect == Effect::ServesAll) && reference.len() < probes.len(),
            "kube-proxy stops {} of {} clients",
            reference.len(),
            probes.len()
        );
        let mut wanted = reference.clone();
        if effect == Effect::BansOnlyOnPintle {
            wanted.extend((0..probes.len()).filter(is_banned));
        }
        let describe = |it: &usize| {
            let verb = if pintle.contains(it) {
                "stops"
            } else {
                "serves"
            };
            format!("only Pintle {verb} {}", probes[*it].name)
        };
        let differences: Vec<_> = wanted.symmetric_difference(&pintle).map(describe).collect();
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok([reference.len(), pintle.len()])
    })
}

/// Runs a script on node B of both clusters for each family, and returns the four outputs. `$SAVED` is that of `saved`.
fn shell(clusters: &Clusters, script: &str, saved: &[String]) -> Result<Vec<String>> {
    let mut outputs = Vec::new();
    for site in &clusters.sites {
        for (at, ip) in ["ip", "ip6"].into_iter().enumerate() {
            let mut shell = site.hosts[&Host::Node(Node::B)].netns.command("sh");
            shell.arg("-ec").arg(format!("{PROGRAMS}{script}")).envs([
                ("IP", ip),
                ("IPT", format!("{ip}tables").as_str()),
                ("PODS", POD_CIDRS[at]),
                ("BANNED", outside_ips(0)[at].to_string().as_str()),
                ("SAVED", saved.get(outputs.len()).map_or("", String::as_str)),
            ]);
            outputs.push(command::output(&mut shell)?);
        }
    }
    Ok(outputs)
}

pub(super) fn run(tools: &Tools, config: &str) -> Result<()> {
    let mut clusters = Clusters::start(tools, config)?;
    let (probes, _pod) = expose(&mut clusters)?;
    compare(&clusters, &probes, Effect::ServesAll).context("without rules")?;
    let saved = shell(&clusters, "$IPT-save -t filter", &[])?;
    let mut failures = 0;
    for (effect, rules) in RULE_SETS {
        shell(&clusters, rules, &[])?;
        match compare(&clusters, &probes, effect) {
            Ok([reference, pintle]) => {
                println!("kube-proxy stops {reference:3} and Pintle {pintle:3}: {rules}");
            }
            Err(error) => {
                println!("{rules}: {error:#}");
                failures += 1;
            }
        }
        shell(&clusters, UNDO, &saved)?;
        compare(&clusters, &probes, Effect::ServesAll).with_context(|| format!("after {rules}"))?;
    }
    ensure!(
        failures == 0,
        "{failures} rule sets have an unexplained difference"
    );
    println!(
        "judge: no unexplained difference for {} clients",
        probes.len()
    );
    Ok(())
}
