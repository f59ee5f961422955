//! A protection holds on every server, or on none.
//!
//! Each server registers its [settings that must agree](ControlPlaneConfig::must_agree). A join and a promotion require
//! them of the new server, and `pintle status` compares them. The [`Protections`] are among them until an upgrade from
//! 0.6.0 is complete; [`Guards::adoption`] says when the ClusterConfig can take them over.

mod dependents;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use pintle_client::{Client, DynamicObject, Informer};
use pintle_datastore::Datastore;
use pintle_kube_types::Object;
use pintle_kube_types::cluster_config::{
    self, KEPT_DEFAULT, Protections, STRICT_NETWORK_POLICY, Spec, patch_command,
};
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::lookup::at;
use pintle_proto::admin::{Check, Health};
use pintle_store::StoreError;
use pintle_util::sort::{CollectTree as _, Tree as _};
use serde_json::json;

use self::dependents::Workloads;
use crate::api_servers::{self, Announced};
use crate::config::{ControlPlaneConfig, SECRETS_KEY_FILE};
use crate::upgrade;

/// The first release whose servers read the [`Protections`] from the ClusterConfig, and register their settings.
pub(crate) const RELEASE: (u32, u32) = (0, 7);
/// The checks' names are their IDs.
const ISOLATION: &str = "isolation settings";
const SETTINGS: &str = "server settings";
/// Dependents that the status names.
const MAX_NAMED: usize = 10;

/// A running server, and the address at which pods reach its API.
type Server = (SocketAddr, Announced);

/// Whether a server of this version follows the ClusterConfig's [`Protections`].
pub(crate) fn is_current(version: &str) -> bool {
    upgrade::minor(version) >= Some(RELEASE)
}

/// The protections that have this value in the config file.
fn in_file(config: &ControlPlaneConfig, value: bool) -> BTreeSet<String> {
    let file = config.cluster.as_ref().map_or_default(Spec::to_json);
    let keys = Protections::KEYS.into_iter();
    let keys = keys.filter(|key| file.get(*key).is_some_and(|it| *it == value));
    keys.map(str::to_owned).collect_tree()
}

/// What a new server has, to be compared with the [required](crate::ControlPlane::required_settings) settings.
pub fn offered(config: &ControlPlaneConfig) -> Vec<String> {
    let mut settings = config.must_agree();
    settings.extend(in_file(config, true));
    settings
}

/// Leaves the settings that `--force` does not waive.
pub fn waive(required: &mut Vec<String>) {
    required.retain(|setting| setting == SECRETS_KEY_FILE);
}

/// The required settings that a new server lacks. Of several values for one key, it needs one.
pub fn missing(required: &[String], offered: &[String]) -> Vec<String> {
    fn key(setting: &str) -> &str {
        setting.split_once(':').map_or(setting, |(key, _)| key)
    }
    let met = required.iter().filter(|it| offered.contains(it));
    let met: Vec<&str> = met.map(|it| key(it)).collect();
    let missing = required.iter().filter(|it| !met.contains(&key(it)));
    missing.cloned().collect()
}

/// The settings that any of these servers has.
pub(crate) fn required(servers: &[Server]) -> Vec<String> {
    let all = servers.iter().flat_map(|(_, it)| &it.settings).flatten();
    Vec::from_iter(BTreeSet::from_items(all.cloned()))
}

/// What the ClusterConfig takes over at the end of an upgrade from 0.6.0, and when a cluster is bootstrapped.
pub(crate) struct Adoption {
    /// All servers, with the protections of their config files.
    pub(crate) servers: Vec<Announced>,
    /// Whether `strictNetworkPolicy` would cut a workload off.
    pub(crate) has_dependents: bool,
}

/// One server's view of the settings of all servers.
#[derive(Clone)]
pub(crate) struct Guards {
    client: Client,
    store: Datastore,
    config: Informer<DynamicObject>,
    dns: ClusterDns,
    own: Server,
}

impl Guards {
    /// `server` is this server's ID, and `endpoint` the address of its registration.
    pub(crate) fn new(
        config: &ControlPlaneConfig,
        client: &Client,
        store: &Datastore,
        server: String,
        endpoint: SocketAddr,
    ) -> Self {
        let own = Announced {
            node: config.node_name.clone(),
            guards: in_file(config, true),
            guards_off: in_file(config, false),
            settings: Some(config.must_agree()),
            ..Announced::by(server)
        };
        Self {
            client: client.clone(),
            store: store.clone(),
            config: client.dyn_informer(&cluster_config::RESOURCE),
            dns: config.dns_peer(),
            own: (endpoint, own),
        }
    }

    /// The part of this server's registration that has its name and settings.
    pub(crate) fn own(&self) -> &Announced {
        &self.own.1
    }

    /// Whether the ClusterConfig holds the protections.
    pub(crate) fn are_shared(&self) -> bool {
        let config = self.config.get(cluster_config::NAME);
        config.is_some_and(|it| Protections::are_shared(&it.object))
    }

    /// This server, and those of `others` that are still members: a registration outlives a removal or a restore.
    fn with_own(&self, mut others: Vec<Server>) -> Vec<Server> {
        others.retain(|(_, it)| it.server != self.own().server);
        if let Some(store) = self.store.own() {
            let members = store.members();
            others.retain(|(_, it)| {
                members
                    .iter()
                    .any(|member| it.server.parse() == Ok(member.id))
            });
        }
        others.insert(0, self.own.clone());
        others
    }

    async fn running(&self) -> Result<Vec<Server>, StoreError> {
        Ok(self.with_own(api_servers::others(&self.store, "").await?))
    }

    /// The settings that a new server must have.
    pub(crate) async fn required(&self) -> Result<Vec<String>, StoreError> {
        let servers = self.running().await?;
        let mut settings = required(&servers);
        if !self.are_shared() {
            let guards = servers.into_iter().flat_map(|(_, it)| it.guards);
            settings.extend(BTreeSet::from_items(guards));
        }
        Ok(settings)
    }

    /// All servers, once each of them runs this release and no rollback is possible.
    pub(crate) async fn upgraded(&self) -> Result<Option<Vec<Server>>, StoreError> {
        if upgrade::may_return_before(&self.store, RELEASE) {
            return Ok(None);
        }
        let (servers, members) = (self.running().await?, upgrade::members(&self.store).await?);
        let is_running = |id: &String| servers.iter().any(|(_, it)| it.server == *id);
        let is_complete = members.iter().all(|(id, _)| is_running(id))
            && servers.iter().all(|(_, it)| is_current(&it.version));
        Ok(is_complete.then_some(servers))
    }

    /// `None` until the servers are [upgraded](Self::upgraded).
    pub(crate) async fn adoption(&self) -> Result<Option<Adoption>, StoreError> {
        let Some(servers) = self.upgraded().await? else {
            return Ok(None);
        };
        let workloads = Workloads::of(&self.client);
        Box::pin(workloads.synced()).await;
        let dependents = workloads.dependents(self.dns, &servers);
        Ok(Some(Adoption {
            has_dependents: dependents.is_none_or(|it| !it.is_empty()),
            servers: servers.into_iter().map(|(_, it)| it).collect(),
        }))
    }

    /// Starts the informers that the check of a kept default reads, so that the first `pintle status` names its dependents.
    pub(crate) fn prepare_checks(&self) {
        let config = self.config.get(cluster_config::NAME);
        if config.is_some_and(|it| it.object.annotation(KEPT_DEFAULT).is_some()) {
            Workloads::of(&self.client);
        }
    }

    /// The lines of `pintle status`, given the registered servers.
    pub(crate) fn checks(&self, registered: Vec<Server>) -> Vec<Check> {
        let servers = self.with_own(registered);
        let settings = compare(SETTINGS, &servers, |it| it.settings.clone());
        let config = self.config.get(cluster_config::NAME);
        let isolation = config.and_then(|it| self.isolation(&it.object, &servers));
        settings.into_iter().chain(isolation).collect()
    }

    fn isolation(&self, config: &Object, servers: &[Server]) -> Option<Check> {
        let keys = Protections::KEYS.join(" and ");
        if !Protections::are_shared(config) {
            let files = compare(ISOLATION, servers, |it| {
                Some(it.guards.iter().cloned().collect())
            });
            if upgrade::may_return_before(&self.store, RELEASE) {
                return files;
            }
            let files = files.map_or_else(|| "no file turns one on".to_owned(), |it| it.detail);
            let detail = format!(
                "{keys} follow each server's config file until all servers are up and upgraded: {files}"
            );
            return Some(degraded(
                ISOLATION,
                detail,
                "upgrade and start every server, or remove those that are lost",
            ));
        }
        if let Some((_, old)) = servers.iter().find(|(_, it)| !is_current(&it.version)) {
            let detail = format!(
                "{} runs pintle {}, which ignores the cluster's {keys}",
                old.node, old.version
            );
            return Some(degraded(ISOLATION, detail, "upgrade that server"));
        }
        if config.annotation(KEPT_DEFAULT) == Some(STRICT_NETWORK_POLICY) {
            let dependents = Workloads::of(&self.client).dependents(self.dns, servers);
            return Some(kept(dependents));
        }
        let set = Protections::KEYS.iter().filter_map(|key| {
            let value = at(config, "/spec")[*key].as_bool()?;
            Some(format!("{key} is {value}"))
        });
        let set: Vec<String> = set.collect();
        (!set.is_empty()).then(|| line(ISOLATION, Health::Ok, set.join("; "), ""))
    }
}

fn line(name: &str, health: Health, detail: String, hint: &str) -> Check {
    Check {
        component: "control plane".to_owned(),
        name: name.to_owned(),
        health: health.into(),
        detail,
        hint: hint.to_owned(),
    }
}

fn degraded(name: &str, detail: String, hint: &str) -> Check {
    line(name, Health::Degraded, detail, hint)
}

/// The check while the upgrade's `strictNetworkPolicy: false` stands. `None`: the dependents are not known yet.
fn kept(dependents: Option<Vec<String>>) -> Check {
    let why = match dependents {
        None => "; the workloads that depend on that are being listed".to_owned(),
        Some(all) if all.is_empty() => ", and no pod depends on that any more".to_owned(),
        Some(mut all) => {
            if all.len() > MAX_NAMED {
                let more = all.split_off(MAX_NAMED).len();
                all.push(format!("and {more} more"));
            }
            format!(", because egress policies lack a rule: {}", all.join(", "))
        }
    };
    let detail = format!("{STRICT_NETWORK_POLICY} was kept off at the upgrade{why}");
    let hint = format!(
        "pods under an egress policy still reach cluster DNS and their own node. Add the rules that they need (\"Strict egress\" in the manual), \
         and run `{}`; or set it to false in the same way",
        patch_command(&json!({STRICT_NETWORK_POLICY: true}))
    );
    degraded(ISOLATION, detail, &hint)
}

/// Compares a list of settings, which a server may not report. `None` if no running server has one.
fn compare(
    name: &str,
    servers: &[Server],
    list: fn(&Announced) -> Option<Vec<String>>,
) -> Option<Check> {
    let (mut known, mut unknown) = (Vec::new(), Vec::new());
    for (_, server) in servers {
        match list(server) {
            Some(settings) => known.push((server.node.as_str(), settings)),
            None => unknown.push(format!("{} (pintle {})", server.node, server.version)),
        }
    }
    let settings: BTreeSet<&String> = known.iter().flat_map(|(_, it)| it).collect_tree();
    let (mut agrees, mut details) = (true, Vec::new());
    for setting in settings {
        let names = |is_set| {
            let servers = known
                .iter()
                .filter(|(_, it)| it.contains(setting) == is_set);
            servers.map(|(node, _)| *node).collect::<Vec<_>>()
        };
        let without = names(false);
        if without.is_empty() {
            details.push(format!("{setting} is set on {}", names(true).join(", ")));
        } else {
            agrees = false;
            details.push(format!("{setting} is not set on {}", without.join(", ")));
        }
    }
    if details.is_empty() {
        return None;
    }
    if !unknown.is_empty() {
        details.push(format!(
            "no settings are reported by {}",
            unknown.join(", ")
        ));
    }
    let detail = details.join("; ");
    Some(match (agrees, unknown.is_empty()) {
        (false, _) => degraded(
            name,
            detail,
            "give every server the same value, and restart it",
        ),
        (true, false) => degraded(name, detail, "upgrade all servers"),
        (true, true) => line(name, Health::Ok, detail, ""),
    })
}

#[cfg(test)]
mod tests;
