//! The settings `excludeInterfaces`, `closeInterfaces`, `hostFirewall`, `masquerade` and `xdp`. Pure.

use serde::Deserialize;

use super::{HostLink, HostLinks, LinkKind};

/// An interface name, or a prefix followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct InterfacePattern(String);

/// A pattern that no interface could match.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid interface {0:?}: expected a name of at most 15 bytes, or a prefix followed by `*`"
)]
pub struct InvalidPattern(String);

impl TryFrom<String> for InterfacePattern {
    type Error = InvalidPattern;

    fn try_from(text: String) -> Result<Self, InvalidPattern> {
        let name = text.strip_suffix('*').unwrap_or(&text);
        let is_invalid = |it: char| it.is_whitespace() || "/:,*?[!^".contains(it);
        if text.is_empty() || name.len() >= libc::IFNAMSIZ || name.contains(is_invalid) {
            return Err(InvalidPattern(text));
        }
        Ok(Self(text))
    }
}

impl InterfacePattern {
    fn matches(&self, link: &HostLink) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => link.name.starts_with(prefix),
            None => link.name == self.0,
        }
    }
}

/// Whether new connections of external clients pass the host's netfilter rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostFirewall {
    /// They do while the host has any, if the kernel allows it. Pintle adds an accept rule, as kube-proxy does.
    Auto,
    /// They do not.
    Bypass,
    /// They always do, or else are dropped. Pintle adds no accept rule.
    Enforce,
}

/// Which part of the kernel masquerades pods' new TCP connections to external hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Masquerade {
    /// The host's rules apply to the connections.
    #[default]
    Netfilter,
    /// The connections bypass the host's rules and conntrack.
    Ebpf,
}

/// When the XDP program is attached to the link with the node's address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum XdpMode {
    /// Once a Service needs it, and only if the driver is known to keep its link up.
    #[default]
    Auto,
    /// At startup, with any driver.
    On,
    /// Never. The program of an earlier start is detached.
    Off,
}

/// A value that `xdp` does not take.
#[derive(Debug, thiserror::Error)]
#[error("invalid xdp {0:?}: expected auto, on or off")]
pub struct InvalidXdpMode(String);

impl TryFrom<String> for XdpMode {
    type Error = InvalidXdpMode;

    /// Tools that read YAML 1.1, such as Ansible, write a bare `on` or `off` back as a boolean.
    fn try_from(text: String) -> Result<Self, InvalidXdpMode> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(Self::Auto),
            "on" | "true" => Ok(Self::On),
            "off" | "false" => Ok(Self::Off),
            _ => Err(InvalidXdpMode(text)),
        }
    }
}

/// The operator's restrictions on the host's links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceSettings {
    /// No NodePorts, host ports or external addresses are served on these.
    pub exclude: Vec<InterfacePattern>,
    /// On these, only nodes reach ClusterIPs, pod addresses and VXLAN.
    pub close: Vec<InterfacePattern>,
    /// Applies to all links. `None`: [`HostFirewall::Auto`], unless an upgrade has kept the earlier default.
    pub firewall: Option<HostFirewall>,
    /// Applies to the links that have the programs.
    pub masquerade: Masquerade,
    /// Applies to the link with the node's address.
    pub xdp: XdpMode,
}

impl InterfaceSettings {
    /// Whether `excludeInterfaces` names the link.
    pub fn excludes(&self, link: &HostLink) -> bool {
        self.exclude.iter().any(|it| it.matches(link))
    }

    /// Whether `closeInterfaces` names the link.
    pub fn closes(&self, link: &HostLink) -> bool {
        self.close.iter().any(|it| it.matches(link))
    }

    pub(super) fn restricts(&self, link: &HostLink) -> bool {
        self.excludes(link) || self.closes(link)
    }

    /// The entries that have no effect, and the links that cannot be served or closed.
    pub fn problems(&self, links: &HostLinks) -> Vec<String> {
        let mut problems = Vec::new();
        for (setting, patterns) in [
            ("excludeInterfaces", &self.exclude),
            ("closeInterfaces", &self.close),
        ] {
            for pattern in patterns {
                let matched: Vec<_> = links.iter().filter(|it| pattern.matches(it)).collect();
                let cause = match matched[..] {
                    // A prefix is for interfaces that come and go, but a typo must not leave one open in silence.
                    [] if pattern.0.ends_with('*') && setting == "excludeInterfaces" => continue,
                    [] => "no interface has this name",
                    [link] if link.kind == LinkKind::Loopback => "it is the loopback interface",
                    _ if matched.iter().all(|it| it.is_port) => {
                        "name the bond or bridge instead of its ports"
                    }
                    _ => continue,
                };
                problems.push(format!("{setting}: {} has no effect: {cause}", pattern.0));
            }
        }
        let unsupported = links.iter().filter(|it| it.kind == LinkKind::Unsupported);
        for link in unsupported.filter(|it| it.usable().next().is_some()) {
            let effect = match (self.closes(link), self.excludes(link)) {
                (true, _) => "is not closed",
                (false, false) => "serves no NodePorts",
                (false, true) => continue,
            };
            problems.push(format!(
                "{} {effect}: its link type is not supported",
                link.name
            ));
        }
        problems
    }
}
