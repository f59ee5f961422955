//! The node's runtime handlers, which are all names of the built-in runtime. Pure.

use std::collections::BTreeMap;

use pintle_kube_types::names::dns1123_label;
use pintle_kube_types::node_features::{RUNTIME_HANDLERS, is_sandbox_handler};
use pintle_reason as reason;
use serde::Deserialize;

/// What a handler does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Handler {
    /// The same as no RuntimeClass.
    Default,
    /// A container also gets the CDI devices that its `NVIDIA_VISIBLE_DEVICES` names.
    Nvidia,
}

/// The setting `runtimeHandlers`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(try_from = "BTreeMap<String, Handler>")]
pub struct RuntimeHandlers(BTreeMap<String, Handler>);

/// A name that the setting cannot have.
#[derive(Debug, thiserror::Error)]
#[error("invalid runtime handler {name:?}: {why}")]
pub struct InvalidName {
    name: String,
    why: &'static str,
}

/// The node has no handler of this name. The words are containerd's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", reason::NO_HANDLER.with([.0]))]
pub struct UnknownHandler(String);

impl TryFrom<BTreeMap<String, Handler>> for RuntimeHandlers {
    type Error = InvalidName;

    fn try_from(handlers: BTreeMap<String, Handler>) -> Result<Self, InvalidName> {
        for (name, handler) in &handlers {
            let why = if !dns1123_label(name).is_empty() {
                "expected a DNS label, as in a RuntimeClass"
            } else if is_sandbox_handler(name) {
                "pods that ask for it expect a sandbox, which the built-in runtime is not"
            } else if RUNTIME_HANDLERS.contains(&name.as_str()) && *handler != Handler::Default {
                "it is built in, and cannot be changed"
            } else {
                continue;
            };
            let name = name.clone();
            return Err(InvalidName { name, why });
        }
        Ok(Self(handlers))
    }
}

impl RuntimeHandlers {
    /// All names, beginning with the default's, which is empty.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let added = self.0.keys().map(String::as_str);
        let added = added.filter(|it| !RUNTIME_HANDLERS.contains(it));
        [""].into_iter().chain(RUNTIME_HANDLERS).chain(added)
    }

    /// The handler of a name.
    pub fn get(&self, name: &str) -> Result<Handler, UnknownHandler> {
        if name.is_empty() || RUNTIME_HANDLERS.contains(&name) {
            return Ok(Handler::Default);
        }
        let handler = self.0.get(name).copied();
        handler.ok_or_else(|| UnknownHandler(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_the_built_in_names_and_its_own() {
        let json = r#"{"nvidia": "nvidia", "plain": "default", "runc": "default"}"#;
        let handlers: RuntimeHandlers = serde_json::from_str(json).unwrap();
        let names = handlers.names().collect::<Vec<_>>().join(",");
        assert_eq!(names, ",pintle,runc,crun,test-handler,nvidia,plain");
        assert_eq!(handlers.get("nvidia"), Ok(Handler::Nvidia));
        assert_eq!(handlers.get("plain"), Ok(Handler::Default));
        let unknown = RuntimeHandlers::default().get("nvidia").unwrap_err();
        assert_eq!(
            unknown.to_string(),
            r#"no runtime for "nvidia" is configured"#
        );
    }

    #[test]
    fn the_name_of_a_sandbox_is_no_alias() {
        for (name, handler, why) in [
            ("runsc", Handler::Default, "expect a sandbox"),
            ("kata-qemu-nvidia-gpu", Handler::Nvidia, "expect a sandbox"),
            ("my-gvisor", Handler::Default, "expect a sandbox"),
            ("wasmtime", Handler::Default, "expect a sandbox"),
            ("runc", Handler::Nvidia, "built in"),
            ("GPU", Handler::Nvidia, "DNS label"),
            ("", Handler::Nvidia, "DNS label"),
        ] {
            let setting = BTreeMap::from([(name.to_owned(), handler)]);
            let error = RuntimeHandlers::try_from(setting).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
