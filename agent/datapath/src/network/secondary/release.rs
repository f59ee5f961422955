//! DEL of one attachment, which must neither leak a lease nor fail for ever.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::definition::ipam;
use crate::cni::chain::{Joined, kind};
use crate::cni::exec::{CallError, CallFailure};
use crate::network::plugins::PATIENCE;

/// Stock plugins whose work, except for IPAM, ends with the network namespace. Without that namespace or the parent
/// interface, some of their releases fail each DEL or skip IPAM.
const NAMESPACED: [&str; 7] = [
    "host-device",
    "ipvlan",
    "macvlan",
    "sbr",
    "tuning",
    "vlan",
    "vrf",
];
/// Without the daemon a lease is not renewed, so it expires.
const NO_DHCP_DAEMON: &str = "error dialing DHCP daemon";
/// How long the plugins of a previous agent may take to finish.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls every plugin, and returns the first error that may have leaked something.
///
/// A plugin that has just reported `failed_add` holds no lease, and those after it never ran. Their errors are
/// ignored, since an invalid configuration fails DEL too.
pub(super) async fn release(
    joined: &Joined,
    netns: Option<&Path>,
    failed_add: Option<&CallError>,
) -> Result<(), CallError> {
    let plugins = &joined.network.plugins;
    let failed_at = failed_add
        .filter(|error| !matches!(error.reason, CallFailure::Late(_)))
        .and_then(|error| plugins.iter().rposition(|it| kind(it) == error.plugin));
    let mut outcome = Ok(());
    for (index, plugin) in plugins.iter().enumerate().rev() {
        let name = kind(plugin);
        let mut result = joined.del_one(name, plugin, netns, PATIENCE).await;
        let has_failed = result.is_err();
        if NAMESPACED.contains(&name) && (has_failed || netns.is_none()) {
            if let Err(error) = result {
                tracing::debug!(pod = joined.container, %error, "releasing only the IPAM lease");
            }
            result = match ipam(plugin) {
                Some(ipam) => joined.del_one(ipam, plugin, netns, PATIENCE).await,
                None => Ok(()),
            };
        }
        if let Err(error) = result
            && failed_at.is_none_or(|at| index < at)
            && !error.to_string().contains(NO_DHCP_DAEMON)
        {
            outcome = outcome.and(Err(error));
        } else if has_failed && netns.is_some() {
            // Plugins stop at an error of IPAM, and the interface that they leave would fail the next ADD.
            let mut plugin = plugin.clone();
            if plugin.remove("ipam").is_some() {
                drop(joined.del_one(name, &plugin, netns, PATIENCE).await);
            }
        }
    }
    outcome
}

/// Waits for the plugins that a killed agent left running, or kills them: an ADD that ends after DEL would leak. Blocks.
pub(super) fn await_orphans(joined: &Joined) {
    let marks = [
        format!("CNI_CONTAINERID={}", joined.container),
        format!("CNI_IFNAME={}", joined.interface),
    ];
    let is_plugin = |pid: &i32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let has = |mark: &String| {
            environment
                .split(|it| *it == 0)
                .any(|it| it == mark.as_bytes())
        };
        marks.iter().all(has)
    };
    let began = Instant::now();
    loop {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|it| it.file_name().to_str()?.parse().ok());
        let mut orphans = pids.filter(is_plugin);
        if began.elapsed() > ORPHAN_TIMEOUT {
            for pid in orphans {
                let result = kill(Pid::from_raw(pid), Signal::SIGKILL);
                tracing::warn!(pid, ?result, "killing a CNI plugin of the previous agent");
            }
            return;
        }
        if orphans.next().is_none() {
            return;
        }
        std::thread::sleep(Duration::from_millis(250));
    }
}
