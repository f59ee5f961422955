//! The settings that the servers send to this node.

mod stored;

use pintle_kube_types::node_session::NetworkSettings;
use pintle_proto::node::Delta;

use super::News;
use crate::settings::Settings;
use crate::{ClusterChange, PolicyChange};

impl super::Inner {
    /// Applies the settings of a batch whose objects are applied.
    pub(super) fn apply_settings(&mut self, delta: &Delta, news: &mut News) {
        self.receives_settings =
            delta.settings.is_some() || (self.receives_settings && !delta.snapshot);
        let mut new = match &delta.settings {
            Some(sent) => {
                let Some(mut new) = Settings::decode(sent) else {
                    tracing::error!("failed to decode the settings; keeping the previous ones");
                    return;
                };
                new.keep_unknown_passwords(&self.settings);
                stored::store_passwords(&new.bgp_passwords, &mut self.secrets);
                new
            }
            None if self.receives_settings => return,
            None => stored::settings(&self.services, self.policies.objects(), &self.secrets),
        };
        // What the servers do not know at the moment stays in force: a deleted `kubernetes` Service is recreated.
        let old = self.settings.network.clone().unwrap_or_default();
        let network = new.network.get_or_insert_with(|| NetworkSettings {
            wireguard: None,
            ..old.clone()
        });
        if network.server_endpoints.is_empty() {
            network.server_endpoints.clone_from(&old.server_endpoints);
        }
        if *network != old {
            // First, so that no Service of the batch captures a server's listener.
            let change = ClusterChange::Settings(network.clone());
            news.cluster.insert(0, change);
        }
        if new.strict_dns != self.settings.strict_dns {
            news.policies.push(PolicyChange::Strict(new.strict_dns));
        }
        self.settings = new;
    }

    /// Only a server turns it off: the checkpoint may have lost its tail.
    pub(super) fn wireguard(&self) -> Option<bool> {
        let is_on = self.settings.network.as_ref()?.wireguard?;
        (is_on || self.is_current).then_some(is_on)
    }
}

#[cfg(test)]
mod tests;
