//! Chained CNI plugins, such as a mesh's: they run in each new pod after Pintle's own network.
//!
//! Their installers edit one conflist, whose first entry stands for Pintle. It is read for each pod, and written only
//! if it is absent.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use netlink_packet_route::route::{RouteAddress, RouteAttribute};
use pintle_kube_types::access::prelude::*;
use pintle_util::atomic::{self, Durability};
use pintle_view::pod::{key, volumes};
use serde_json::{Map, Value, json};

use super::outcome::mac_text;
use super::{Secondary, plugins};
use crate::cni::chain::{Joined, kind};
use crate::cni::exec::CallError;
use crate::cni::list::ListError;
use crate::cni::{NetworkList, Version};
use crate::link_names::link_name;
use crate::netlink::{Link, Netlink, NetlinkError};
use crate::network::PodRequest;
use crate::network::plugins::{PATIENCE, PluginsError};
use crate::network::pod::INSIDE;

/// The chain's name in a pod's record. No definition can have it.
pub(super) const NAME: &str = "(chain)";
/// The type of the first entry.
const OWN: &str = "pintle";
/// Installers remove their entries when they stop, so after a reboot pods would start outside the mesh. The wait is
/// bounded, since a pod that mounts the directory may never add one.
const INSTALLER_TIMEOUT: Duration = Duration::from_mins(2);

/// Why the chained plugins did not run.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// The file is unreadable, or being written.
    #[error(transparent)]
    List(#[from] ListError),
    /// It cannot be created.
    #[error("failed to create {0}")]
    Create(PathBuf, #[source] io::Error),
    /// It belongs to another network.
    #[error(
        "invalid {0}: expected a first plugin of type \"pintle\"; hint: remove the file, or name another in cniChain"
    )]
    Foreign(PathBuf),
    /// A plugin would give the pod addresses.
    #[error("plugin {0:?} cannot be chained, because it has `{1}`")]
    Unsupported(String, &'static str),
    /// The list has no plugin yet.
    #[error("waiting for pod {0} to install its plugin")]
    Installer(String),
    /// A plugin is missing or failed.
    #[error(transparent)]
    Plugin(#[from] CallError),
    /// The kernel did not describe the pod's network.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}

/// Whether a pod can write to the list's directory. It runs without the chain, whose plugins may need it to be running.
fn is_installer(pod: &Pod, list: &Path) -> bool {
    let mounts = pod
        .all_containers()
        .flat_map(|it| it.volume_mounts.iter().flatten());
    mounts.filter(|it| it.read_only != Some(true)).any(|mount| {
        let mut own = volumes(pod).filter(|it| it.name == mount.name);
        let source = own.find_map(|it| it.host_path.as_ref());
        source.is_some_and(|it| Some(Path::new(&it.path)) == list.parent())
    })
}

/// A list without plugins. Version 1.0.0 is the latest that all meshes' plugins accept.
fn empty_list() -> String {
    let list = json!({"cniVersion": "1.0.0", "name": OWN, "plugins": [{"type": OWN}]});
    format!("{list:#}\n")
}

/// Removes a list that has no plugins, which another runtime would take for its network.
pub(super) fn remove_if_empty(path: &Path) -> Result<(), PluginsError> {
    let found = std::fs::read(path).ok();
    if found.and_then(|it| serde_json::from_slice::<Value>(&it).ok()) != empty_list().parse().ok() {
        return Ok(());
    }
    plugins::remove(path, |it| std::fs::remove_file(it))
}

/// Creates the list, for installers to find.
fn create_if_absent(path: &Path) -> Result<(), ChainError> {
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    let text = empty_list();
    (path.parent().map_or(Ok(()), std::fs::create_dir_all))
        .and_then(|()| atomic::write(path, text.as_bytes(), 0o644, Durability::Full))
        .map_err(|error| ChainError::Create(path.to_owned(), error))
}

/// The list without its first entry.
fn read(path: &Path) -> Result<NetworkList, ChainError> {
    let mut list = NetworkList::read(path)?;
    if list.plugins.first().map(kind) != Some(OWN) {
        return Err(ChainError::Foreign(path.to_owned()));
    }
    list.plugins.remove(0);
    for plugin in &list.plugins {
        let field = if plugin
            .get("ipam")
            .is_some_and(|it| it.get("type").is_some())
        {
            "ipam"
        } else if kind(plugin) == OWN {
            "type: pintle"
        } else {
            continue;
        };
        return Err(ChainError::Unsupported(kind(plugin).to_owned(), field));
    }
    Ok(list)
}

/// Installers delete their binaries when they stop, which must not keep a pod from being deleted.
pub(super) fn omit_uninstalled(joined: &mut Joined) {
    let mut plugins = std::mem::take(&mut joined.network.plugins);
    plugins.retain(|it| joined.caller(&[], PATIENCE).check(kind(it)).is_ok());
    joined.network.plugins = plugins;
}

impl Secondary {
    /// Whether this node runs chained plugins.
    pub fn has_chain(&self) -> bool {
        self.config.chain.is_some()
    }

    /// The plugins for a new sandbox of `pod`, if there are any. `others` lists the node's pods.
    pub fn chain(
        &self,
        pod: &Pod,
        others: impl FnOnce() -> Vec<Arc<Pod>>,
    ) -> Result<Option<NetworkList>, ChainError> {
        let Some(path) = &self.config.chain else {
            return Ok(None);
        };
        {
            // One writer at a time, so that none replaces a list that an installer has just extended.
            let _alone = self.locks.lock();
            create_if_absent(path)?;
        }
        if pod.host_network() || is_installer(pod, path) {
            return Ok(None);
        }
        let list = read(path)?;
        if !list.plugins.is_empty() {
            return Ok(Some(list));
        }
        let is_running = |pod: &Pod| !pod.is_deleting() && !pod.has_ended();
        let mut others = others().into_iter();
        match others.find(|it| is_installer(it, path) && is_running(it)) {
            Some(it) if self.first_wait.get_or_init(Instant::now).elapsed() < INSTALLER_TIMEOUT => {
                Err(ChainError::Installer(key(&it.metadata)))
            }
            _ => Ok(None),
        }
    }

    /// Plugins get no capabilities: Pintle serves host ports and limits bandwidth itself.
    pub(super) fn plan_chain(
        &self,
        pod: &PodRequest,
        network: NetworkList,
    ) -> Result<Joined, ChainError> {
        let joined = Joined {
            network,
            folders: self.config.folders.clone(),
            container: pod.uid.clone(),
            interface: INSIDE.to_owned(),
            arguments: plugins::arguments(pod),
            capabilities: Map::new(),
            result: None,
        };
        joined.check_plugins()?;
        Ok(joined)
    }

    /// ADD, beginning with a result that describes the primary interface, `link`.
    pub(super) async fn add_chain(
        &self,
        joined: &mut Joined,
        pod: &mut Netlink,
        link: &Link,
        ips: &[IpAddr],
    ) -> Result<(), ChainError> {
        let netns = plugins::cni_netns(&self.config, joined);
        let (mut addresses, mut routes) = (Vec::new(), Vec::new());
        for ip in ips {
            let (family, everything) = if ip.is_ipv4() {
                ("4", "0.0.0.0/0")
            } else {
                ("6", "::/0")
            };
            let gateway = gateway(pod, *ip)?;
            let mut address = json!({"address": IpNet::from(*ip).to_string(), "gateway": gateway, "interface": 1});
            if joined.network.version < Version::V1_0_0 {
                address["version"] = family.into();
            }
            addresses.push(address);
            routes.push(json!({"dst": everything, "gw": gateway}));
        }
        let previous: Value = json!({
            "cniVersion": joined.network.version.as_str(),
            "interfaces": [
                {"name": link_name(&self.config.instance_id, &joined.container)},
                {"name": INSIDE, "mac": link.address.map(mac_text), "sandbox": netns.to_string_lossy()},
            ],
            "ips": addresses,
            "routes": routes,
        });
        joined.result = Some(joined.add_after(Some(previous), &netns, PATIENCE).await?);
        Ok(())
    }
}

/// The next hop of a pod's routes in the family of `ip`.
fn gateway(pod: &mut Netlink, ip: IpAddr) -> Result<Option<IpAddr>, NetlinkError> {
    let routes = match ip {
        IpAddr::V4(_) => pod.routes_of::<Ipv4Addr>()?,
        IpAddr::V6(_) => pod.routes_of::<Ipv6Addr>()?,
    };
    let mut attributes = routes.iter().flat_map(|it| &it.attributes);
    Ok(attributes.find_map(|it| match it {
        RouteAttribute::Gateway(RouteAddress::Inet(address)) => Some((*address).into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    }))
}

#[cfg(test)]
mod tests {
    use pintle_kube_codec::Codec;

    use super::*;
    use crate::network::PluginsConfig;

    fn pod(directory: &Path, read_only: bool) -> Pod {
        let spec = json!({
            "volumes": [{"name": "v", "hostPath": {"path": format!("{}/", directory.display())}}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": read_only}]}],
        });
        Pod::from_json_value(
            &json!({"metadata": {"namespace": "mesh", "name": "cni"}, "spec": spec}),
        )
        .unwrap()
    }

    #[test]
    fn a_pod_gets_the_listed_plugins_or_a_reason() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("net.d/10-pintle.conflist");
        let config = PluginsConfig {
            chain: Some(path.clone()),
            ..PluginsConfig::default()
        };
        let secondary = Secondary::new(config, Vec::new());
        let [installer, reader] = [false, true].map(|it| pod(path.parent().unwrap(), it));
        let chain = |pod: &Pod, others: &[&Pod]| {
            let others = || others.iter().map(|it| Arc::new((*it).clone())).collect();
            match secondary.chain(pod, others) {
                Ok(list) => {
                    let plugins = list.iter().flat_map(|it| &it.plugins);
                    plugins.map(kind).collect::<Vec<_>>().join(" ")
                }
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(chain(&reader, &[&reader]), "");
        assert!(read(&path).unwrap().plugins.is_empty());
        remove_if_empty(&path).unwrap();
        assert!(!path.exists());
        assert_eq!(
            chain(&reader, &[&installer]),
            "waiting for pod mesh/cni to install its plugin"
        );
        let list = |plugins: Value| {
            json!({"cniVersion": "0.3.1", "name": "n", "plugins": plugins}).to_string()
        };
        for (text, expected) in [
            (
                list(json!([{"type": OWN}, {"type": "istio-cni", "ipam": {}}, {"type": "tuning"}])),
                "istio-cni tuning",
            ),
            (
                list(json!([{"type": "flannel"}, {"type": "portmap"}])),
                "expected a first plugin",
            ),
            (list(json!([])), "expected a first plugin"),
            (
                list(json!([{"type": OWN}, {"type": "bridge", "ipam": {"type": "dhcp"}}])),
                "it has `ipam`",
            ),
            (
                r#"{"cniVersion": "1.0.0", "plug"#.to_owned(),
                "invalid CNI network configuration",
            ),
            (String::new(), "invalid CNI network configuration"),
        ] {
            std::fs::write(&path, &text).unwrap();
            let found = chain(&reader, &[]);
            assert!(found.contains(expected), "{text}: {found}");
            assert_eq!(
                chain(&installer, &[]),
                "",
                "the installer starts with {text}"
            );
            remove_if_empty(&path).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
    }
}
