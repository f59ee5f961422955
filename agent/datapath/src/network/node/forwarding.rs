//! Enables IP forwarding. It is never disabled again: Docker, libvirt or a VPN may have come to rely on it, and the kernel
//! does not record that.

use std::io::ErrorKind;

use crate::network::NetworkError;
use crate::network::sysctl::{set_sysctl, sysctl_path};

pub(super) const FORWARDING: &str = "net/ipv4/ip_forward";
pub(super) const CLOSE_WAIT: &str = "net/netfilter/nf_conntrack_tcp_timeout_close_wait";
const FORWARDING_6: &str = "net/ipv6/conf/all/forwarding";
const CONF: &str = "net/ipv6/conf";

/// False if the kernel was built without IPv6 or booted with `ipv6.disable=1`.
pub fn has_ipv6() -> bool {
    sysctl_path(CONF).exists()
}

fn is_one(name: &str) -> bool {
    std::fs::read_to_string(sysctl_path(name)).is_ok_and(|it| it.trim() == "1")
}

/// Lets a masqueraded connection be silent for an hour after one FIN, as kube-proxy does. With Linux's default of 60 s, a
/// client that closes its side after the request loses a slow response. Any other value is the administrator's, and stays.
pub(super) fn extend_close_wait() {
    if std::fs::read_to_string(sysctl_path(CLOSE_WAIT)).is_ok_and(|it| it.trim() == "60")
        && let Err(error) = set_sysctl(CLOSE_WAIT, "3600")
    {
        tracing::warn!(%error, "failed to extend the timeout of half-closed connections");
    }
}

/// Returns the sysctls that were off.
pub(super) fn enable(is_dual_stack: bool) -> Result<Vec<&'static str>, NetworkError> {
    if is_dual_stack && !has_ipv6() {
        return Err(NetworkError::NoIpv6);
    }
    let mut off = Vec::from_iter((!is_one(FORWARDING)).then_some(FORWARDING));
    if is_dual_stack && !is_one(FORWARDING_6) {
        keep_accepting_advertisements()?;
        off.push(FORWARDING_6);
    }
    off.iter().try_for_each(|name| set_sysctl(name, "1"))?;
    Ok(off)
}

/// With `accept_ra=1`, an interface accepts router advertisements only while it does not forward (ip-sysctl.rst), so
/// forwarding would remove the host's default route. Exactly those interfaces get `accept_ra=2`.
pub(super) fn keep_accepting_advertisements() -> Result<(), NetworkError> {
    for entry in std::fs::read_dir(sysctl_path(CONF))
        .into_iter()
        .flatten()
        .flatten()
    {
        let [forwarding, accept_ra] = ["forwarding", "accept_ra"]
            .map(|it| format!("{CONF}/{}/{it}", entry.file_name().display()));
        if is_one(&accept_ra) && !is_one(&forwarding) {
            match set_sysctl(&accept_ra, "2") {
                Err(NetworkError::Sysctl { source, .. })
                    if source.kind() == ErrorKind::NotFound => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// The line of `pintle down` about what it leaves on.
pub fn forwarding_notice() -> Option<String> {
    let settings = [
        is_one(FORWARDING).then_some("net.ipv4.ip_forward"),
        is_one(FORWARDING_6).then_some("net.ipv6.conf.all.forwarding with its accept_ra settings"),
    ];
    let on = settings
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(", ");
    (!on.is_empty())
        .then(|| format!("leaving IP forwarding on ({on}): other programs may rely on it"))
}
