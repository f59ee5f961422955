//! BIRD or FRR as a BGP router with ECMP, from the Debian packages that `cargo xtask setup` unpacks.
//!
//! Each session carries both families. Graceful restart and the hold time are at the daemon's defaults.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;

use crate::machine::Machine;
use crate::netns::Netns;
use crate::wait::Wait;

/// Runs in a private mount namespace. FRR needs the group that its package would create, and writes to fixed paths.
/// It also needs the path of its working directory, which may be below /var/tmp.
const SANDBOX: &str = "mount --bind group /etc/group && mount -t tmpfs none /run && mount -t tmpfs none /var/tmp \
    && mkdir -p \"$PWD\" && mount --no-canonicalize --bind . \"$PWD\" && exec \"$@\"";

/// A routing daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Daemon {
    /// BIRD 2.
    Bird,
    /// FRR's zebra and bgpd. Their mount namespaces keep existing disks mounted, so no test may power off beside them.
    Frr,
}

/// The sessions that a [`Router`] accepts.
#[derive(Clone)]
pub struct RouterConfig {
    /// The router's AS.
    pub asn: u32,
    /// The nodes' AS.
    pub peer_asn: u32,
    /// The nodes, each on a link of the router.
    pub peers: Vec<IpAddr>,
    /// For TCP MD5; one word.
    pub password: Option<String>,
}

/// A running daemon. Dropping it kills the daemon and leaves its routes in the kernel.
pub struct Router {
    daemon: Daemon,
    netns: Netns,
    dir: TempDir,
    children: Vec<Child>,
}

impl Router {
    /// Makes the machine a router, and waits until it listens. `tools` is `target/tools`.
    pub fn start(
        machine: &Machine,
        daemon: Daemon,
        tools: &Path,
        config: &RouterConfig,
    ) -> Result<Self> {
        let root = tools.join("routers").canonicalize();
        let root = root.context("failed to find BIRD and FRR: run `cargo xtask setup`")?;
        let netns = machine.netns().clone();
        for family in ["ipv4", "ipv6"] {
            netns.sysctl(&format!("{family}/conf/all/forwarding"), "1")?;
            // The five-tuple. Policy 1 would reuse the hash of the client's socket, which changes at a retransmission.
            netns.sysctl(&format!("{family}/fib_multipath_hash_fields"), "0x37")?;
            netns.sysctl(&format!("{family}/fib_multipath_hash_policy"), "3")?;
        }
        let mut router = Self {
            daemon,
            netns,
            dir: TempDir::new_in(machine.dir())?,
            children: Vec::new(),
        };
        let dir = router.dir.path().to_owned();
        if daemon == Daemon::Bird {
            fs::write(dir.join("config"), bird(config)?)?;
            router.spawn(machine, &root, "usr/sbin/bird", "-f -c config -s bird.ctl")?;
        } else {
            fs::write(dir.join("group"), "root:x:0:\nfrrvty:x:0:root\n")?;
            fs::write(dir.join("config"), frr(config)?)?;
            let shared = "-u root -g root -P 0 -i /run/pid -z ./zebra.api --vty_socket . --log stdout --limit-fds 1000";
            router.spawn(
                machine,
                &root,
                "usr/lib/frr/zebra",
                &format!("{shared} -f /dev/null"),
            )?;
            router.wait("zebra", || dir.join("zebra.api").exists())?;
            router.spawn(
                machine,
                &root,
                "usr/lib/frr/bgpd",
                &format!("{shared} -f config"),
            )?;
        }
        router.wait("the BGP daemon", || router.sessions().is_ok())?;
        Ok(router)
    }

    fn spawn(&mut self, machine: &Machine, root: &Path, program: &str, args: &str) -> Result<()> {
        let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
        let usr = root.join("usr").join(&libraries);
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("log"))?;
        let wrapper = match self.daemon {
            Daemon::Bird => &[][..],
            Daemon::Frr => &["unshare", "--mount", "sh", "-c", SANDBOX, "sh"],
        };
        let child = machine
            .command("env")
            .args(wrapper)
            .arg(root.join(program))
            .args(args.split(' '))
            .env(
                "LD_LIBRARY_PATH",
                std::env::join_paths([usr.join("frr"), usr, root.join(libraries)])?,
            )
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.children.push(child);
        Ok(())
    }

    fn wait(&self, what: &str, holds: impl FnMut() -> bool) -> Result<()> {
        Wait::default()
            .until(what, holds)
            .with_context(|| self.describe())
    }

    /// The next hops of exactly this prefix in the kernel, sorted.
    pub fn next_hops(&self, prefix: &str) -> Result<Vec<IpAddr>> {
        let family = if prefix.contains(':') { 6 } else { 4 };
        let routes = self
            .netns
            .ip(&format!("-{family} -json route show exact {prefix}"))?;
        let mut hops = Vec::new();
        for route in serde_json::from_str::<Vec<Value>>(&routes)? {
            let paths = route["nexthops"]
                .as_array()
                .into_iter()
                .flatten()
                .chain([&route]);
            for gateway in paths.filter_map(|it| it["gateway"].as_str()) {
                hops.push(gateway.parse()?);
            }
        }
        hops.sort_unstable();
        Ok(hops)
    }

    /// Waits until [`Self::next_hops`] returns these.
    pub fn wait_next_hops(&self, prefix: &str, expected: &[IpAddr]) -> Result<()> {
        let waited = Wait::default().retry(&format!("{prefix} via {expected:?}"), || {
            let hops = self.next_hops(prefix)?;
            ensure!(hops == expected, "it is via {hops:?}");
            Ok(())
        });
        waited.with_context(|| self.describe())
    }

    /// Runs a command of birdc or vtysh.
    pub fn query(&self, command: &str) -> Result<String> {
        let name = if self.daemon == Daemon::Bird {
            "bird.ctl"
        } else {
            "bgpd.vty"
        };
        let mut socket = UnixStream::connect(self.dir.path().join(name))?;
        socket.set_read_timeout(Some(Wait::TIMEOUT))?;
        if self.daemon == Daemon::Frr {
            socket.write_all(format!("{command}\0").as_bytes())?;
            let bytes = BufReader::new(socket)
                .bytes()
                .take_while(|it| !matches!(it, Ok(0)));
            return Ok(String::from_utf8(bytes.collect::<Result<_, _>>()?)?);
        }
        socket.write_all(format!("{command}\n").as_bytes())?;
        let mut response = String::new();
        // After the greeting, the last line is the one with a space after its code.
        for line in BufReader::new(socket).lines().skip(1) {
            let line = line?;
            writeln!(response, "{line}")?;
            if line.find(' ') == Some(4) {
                break;
            }
        }
        Ok(response)
    }

    fn sessions(&self) -> Result<String> {
        self.query(match self.daemon {
            Daemon::Bird => "show protocols",
            Daemon::Frr => "show bgp summary",
        })
    }

    /// Its sessions, routes and log, to explain a failure.
    pub fn describe(&self) -> String {
        let log = fs::read_to_string(self.dir.path().join("log")).map_err(Into::into);
        let parts = [self.sessions(), self.netns.ip("-4 route\n-6 route"), log];
        parts
            .map(|it| it.unwrap_or_else(|error| format!("{error:#}")))
            .join("\n")
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _already_ended = child.kill().and_then(|()| child.wait());
        }
    }
}

fn bird(config: &RouterConfig) -> Result<String> {
    let RouterConfig {
        asn,
        peer_asn,
        peers,
        password,
    } = config;
    let password = password
        .as_ref()
        .map_or_default(|it| format!("password \"{it}\";"));
    // By default, BIRD refuses a peer for a minute or more after an error such as an expired hold timer.
    let mut text = format!(
        "log stderr all;
        router id 198.18.0.254;
        protocol device {{}}
        protocol kernel {{ merge paths; ipv4 {{ export all; }}; }}
        protocol kernel {{ merge paths; ipv6 {{ export all; }}; }}
        template bgp node {{
            local as {asn}; direct; passive; error wait time 1, 1; debug {{ states, events }}; {password}
            ipv4 {{ import all; export all; }};
            ipv6 {{ import all; export all; }};
        }}\n"
    );
    for peer in peers {
        writeln!(
            text,
            "protocol bgp from node {{ neighbor {peer} as {peer_asn}; }}"
        )?;
    }
    Ok(text)
}

fn frr(config: &RouterConfig) -> Result<String> {
    // Tests tell nodes apart by their global addresses, and FRR would use the link-local next hop.
    let mut text = format!(
        "route-map global permit 10
        set ipv6 next-hop prefer-global
        exit
        router bgp {}
        bgp router-id 198.18.0.254
        bgp log-neighbor-changes
        no bgp ebgp-requires-policy
        neighbor nodes peer-group
        neighbor nodes remote-as {}\n",
        config.asn, config.peer_asn
    );
    if let Some(password) = &config.password {
        writeln!(text, "neighbor nodes password {password}")?;
    }
    for peer in &config.peers {
        writeln!(text, "neighbor {peer} peer-group nodes")?;
    }
    Ok(
        text + "address-family ipv6 unicast\nneighbor nodes activate\nneighbor nodes route-map global in\n"
    )
}
