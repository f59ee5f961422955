//! Connects a container by the plugins of a network, as the specification has runtimes do it.
//!
//! Owns nothing: what ADD was told and answered is the caller's to keep, since DEL has to be told the
//! same, however much later.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::exec::{CallError, Caller};
use super::list::wants;
use super::{NetworkList, Version};

/// A container and the network it is on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Joined {
    /// The network as it was when the container came there.
    pub network: NetworkList,
    /// Folders of its plugins.
    pub folders: Vec<PathBuf>,
    /// The container's id.
    pub container: String,
    /// Name of its interface.
    pub interface: String,
    /// `CNI_ARGS`.
    pub arguments: String,
    /// What plugins with such a capability are told.
    pub capabilities: Map<String, Value>,
    /// Answer of the last plugin; `None`: not all of them have done their part.
    pub result: Option<Value>,
}

impl Joined {
    pub(crate) fn caller<'a>(
        &'a self,
        variables: &'a [(&'static str, String)],
        patience: Duration,
    ) -> Caller<'a> {
        Caller {
            folders: &self.folders,
            variables,
            patience,
        }
    }

    fn variables(&self, netns: Option<&Path>) -> [(&'static str, String); 4] {
        let netns = netns.map(|path| path.display().to_string());
        [
            ("CNI_CONTAINERID", self.container.clone()),
            ("CNI_IFNAME", self.interface.clone()),
            ("CNI_ARGS", self.arguments.clone()),
            ("CNI_NETNS", netns.unwrap_or_default()),
        ]
    }

    /// What a plugin is told: its configuration, with what the runtime knows.
    fn request(&self, plugin: &Map<String, Value>, previous: Option<&Value>) -> Value {
        let mut request = base(&self.network, plugin);
        let told = self.capabilities.iter();
        let told = told.filter(|(capability, _)| wants(plugin, capability));
        let told: Map<String, Value> = told
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect_tree();
        if !told.is_empty() {
            request.insert("runtimeConfig".to_owned(), told.into());
        }
        if let Some(previous) = previous {
            request.insert("prevResult".to_owned(), previous.clone());
        }
        request.into()
    }

    /// Whether all plugins are there. Where one is not, nothing should be begun: DEL needs it too.
    pub fn check_plugins(&self) -> Result<(), CallError> {
        let caller = self.caller(&[], Duration::ZERO);
        let mut plugins = self.network.plugins.iter();
        plugins.try_for_each(|plugin| caller.check(kind(plugin)))
    }

    /// ADD: each plugin gets the result of the one before. Returns that of the last; after an error
    /// [`del`](Self::del) has to follow.
    pub async fn add(&self, netns: &Path, patience: Duration) -> Result<Value, CallError> {
        self.add_after(None, netns, patience).await
    }

    /// The same, with the `result` of whatever has connected the container so far.
    pub(crate) async fn add_after(
        &self,
        mut result: Option<Value>,
        netns: &Path,
        patience: Duration,
    ) -> Result<Value, CallError> {
        let variables = self.variables(Some(netns));
        let caller = self.caller(&variables, patience);
        for plugin in &self.network.plugins {
            let request = self.request(plugin, result.as_ref());
            result = Some(caller.call("ADD", kind(plugin), &request).await?);
        }
        Ok(result.unwrap_or_default())
    }

    /// DEL: in reverse order, each with the result of ADD. Without its network namespace plugins do
    /// what they can.
    pub async fn del(&self, netns: Option<&Path>, patience: Duration) -> Result<(), CallError> {
        for plugin in self.network.plugins.iter().rev() {
            self.del_one(kind(plugin), plugin, netns, patience).await?;
        }
        Ok(())
    }

    /// DEL by `program` with one plugin's configuration.
    pub(crate) async fn del_one(
        &self,
        program: &str,
        plugin: &Map<String, Value>,
        netns: Option<&Path>,
        patience: Duration,
    ) -> Result<(), CallError> {
        let variables = self.variables(netns);
        let caller = self.caller(&variables, patience);
        // Since 0.4.0 plugins are told.
        let result = self.result.as_ref();
        let result = result.filter(|_| self.network.version >= Version::V0_4_0);
        let request = self.request(plugin, result);
        caller.call("DEL", program, &request).await.map(drop)
    }

    /// CHECK, where the network allows it.
    pub async fn check(&self, netns: &Path, patience: Duration) -> Result<(), CallError> {
        if !self.network.can_check || self.network.version < Version::V0_4_0 {
            return Ok(());
        }
        let variables = self.variables(Some(netns));
        let caller = self.caller(&variables, patience);
        for plugin in &self.network.plugins {
            let request = self.request(plugin, self.result.as_ref());
            caller.call("CHECK", kind(plugin), &request).await?;
        }
        Ok(())
    }
}

/// STATUS of every plugin, where the network has it.
pub async fn status(
    network: &NetworkList,
    folders: &[PathBuf],
    patience: Duration,
) -> Result<(), CallError> {
    if network.version < Version::V1_1_0 {
        return Ok(());
    }
    let caller = Caller {
        folders,
        variables: &[],
        patience,
    };
    for plugin in &network.plugins {
        let request = base(network, plugin).into();
        caller.call("STATUS", kind(plugin), &request).await?;
    }
    Ok(())
}

/// GC of every plugin, where the network allows it: all but these containers are gone. Returns the first
/// error, after all were called.
pub async fn collect(
    network: &NetworkList,
    folders: &[PathBuf],
    valid: &[(String, String)],
    patience: Duration,
) -> Result<(), CallError> {
    if !network.can_collect || network.version < Version::V1_1_0 {
        return Ok(());
    }
    let valid = valid.iter();
    let valid =
        valid.map(|(container, interface)| json!({"containerID": container, "ifname": interface}));
    let valid: Value = valid.collect::<Vec<_>>().into();
    let caller = Caller {
        folders,
        variables: &[],
        patience,
    };
    let mut result = Ok(());
    for plugin in &network.plugins {
        let mut request = base(network, plugin);
        request.insert("cni.dev/valid-attachments".to_owned(), valid.clone());
        let collected = caller.call("GC", kind(plugin), &request.into()).await;
        result = result.and(collected.map(drop));
    }
    result
}

pub(crate) fn kind(plugin: &Map<String, Value>) -> &str {
    plugin
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or_default()
}

fn base(network: &NetworkList, plugin: &Map<String, Value>) -> Map<String, Value> {
    let mut request = plugin.clone();
    request.remove("capabilities");
    request.insert("name".to_owned(), network.name.as_str().into());
    request.insert("cniVersion".to_owned(), network.version.as_str().into());
    request
}

#[cfg(test)]
mod tests;
