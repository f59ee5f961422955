//! The objects that an object names: one list, from which the node authorizer, admission, `why`, `import` and restore
//! derive their answers.
//!
//! [`References::references`] is all that an object names. It needs those that are not optional.
//! [`readable_by_node`] is the part of a pod's list that its node may read.
//!
//! A test walks the schema of each kind here, and fails for a field that looks like a reference and is not classified.
//! Owner references, selectors and annotations are not part of the list.

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{KeyToPath, PodSpec};

use crate::access::OrZero as _;

mod kinds;
mod node;
mod pod;
#[cfg(test)]
mod tests;

pub use node::{NodeAccess, first_api_resource, readable_by_node, volume_secrets_for_node};
pub use pod::{SpecSources, VolumeSources};

/// An object whose fields name other objects.
pub trait References {
    /// One item for each field that has a name, so an object can appear several times.
    fn references(&self) -> Vec<Reference<'_>>;
}

/// A field that names an object.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Reference<'a> {
    /// The object's API group; empty for the core group.
    pub group: &'a str,
    /// Its kind.
    pub kind: &'a str,
    /// Its name, which is never empty.
    pub name: &'a str,
    /// Its namespace, if the field states one. Otherwise it is in the referrer's, or its kind has none.
    pub namespace: Option<&'a str>,
    /// Whether the referrer works without it.
    pub is_optional: bool,
    /// What it is used for.
    pub usage: Use<'a>,
    /// The path in pieces, so that a list is built without formatting.
    path: [&'static str; 3],
}

/// What an object is used for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Use<'a> {
    /// The identity of a pod.
    Account,
    /// Credentials for a registry.
    ImagePull,
    /// A Secret that the pods of a ServiceAccount may mount.
    Mountable,
    /// The value of an environment variable.
    Variable {
        /// The container that has it.
        container: ContainerName<'a>,
        /// The variable's name; empty in a projection of a pod.
        variable: &'a str,
        /// The key that holds the value.
        key: &'a str,
    },
    /// All of its keys, as the environment variables of a container.
    Environment(ContainerName<'a>),
    /// The files of a volume.
    Files {
        /// The volume's name.
        volume: &'a str,
        /// The keys that become files; empty for all.
        items: &'a [KeyToPath],
    },
    /// The claim of the pod's volume of this name.
    Storage(&'a str),
    /// The CSIDriver of a volume.
    Driver,
    /// Credentials with which a node mounts a CSI or iSCSI volume.
    NodeCredentials,
    /// Credentials for the controller of a CSI driver.
    ControllerCredentials,
    /// Credentials or endpoints for an in-tree volume driver that Pintle's nodes do not have.
    InTreeDriver,
    /// The data with which a new volume is filled.
    DataSource,
    /// The other side of a binding or an attachment.
    Binding,
    /// A claim for devices, or its template.
    Devices,
    /// A class of priority, runtime, storage, volume attributes, devices or ingress.
    Class,
    /// The node of a pod, or the group with which it is scheduled.
    Placement,
    /// The headless Service under which pods get DNS names.
    Subdomain,
    /// Where an Ingress sends requests.
    Backend,
    /// The certificate of an Ingress.
    Certificate,
}

/// A container of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ContainerName<'a> {
    /// The list that it is in.
    pub type_: ContainerType,
    /// Its name.
    pub name: &'a str,
}

/// A list of containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ContainerType {
    /// `initContainers`.
    Init,
    /// `containers`.
    App,
    /// `ephemeralContainers`.
    Ephemeral,
}

impl<'a> Reference<'a> {
    /// Whether the object is of the kind `T`.
    pub fn is<T: Resource>(&self) -> bool {
        self.kind == T::KIND && self.group == T::GROUP
    }

    /// The path of the field from the referrer's root, without indexes, such as `spec.tls.secretName`.
    pub fn path(&self) -> String {
        let pieces = self.path.into_iter().filter(|piece| !piece.is_empty());
        pieces.collect::<Vec<_>>().join(".")
    }

    /// The keys of a ConfigMap or Secret that are named.
    pub fn keys(&self) -> Vec<&'a str> {
        match self.usage {
            Use::Variable { key, .. } => vec![key],
            Use::Files { items, .. } => items.iter().map(|item| item.key.as_str()).collect(),
            _ => Vec::new(),
        }
    }

    /// A required reference in `field` to an object of the kind `T`.
    fn to<T: Resource>(name: &'a str, field: &'static str, usage: Use<'a>) -> Self {
        Self::to_kind(T::GROUP, T::KIND, name, field, usage)
    }

    fn to_kind(
        group: &'a str,
        kind: &'a str,
        name: &'a str,
        field: &'static str,
        usage: Use<'a>,
    ) -> Self {
        Self {
            group,
            kind,
            name,
            namespace: None,
            is_optional: false,
            usage,
            path: ["", "", field],
        }
    }

    fn optional(mut self, optional: Option<bool>) -> Self {
        self.is_optional = optional == Some(true);
        self
    }

    fn in_namespace(mut self, namespace: &'a str) -> Self {
        self.namespace = Some(namespace).filter(|namespace| !namespace.is_empty());
        self
    }

    /// Puts the field below `parent`.
    fn below(mut self, parent: &'static str) -> Self {
        self.path[1] = parent;
        self
    }
}

/// The ServiceAccount that the pods of a spec run as, also if admission has not filled it in yet.
pub fn account(spec: &PodSpec) -> &str {
    let names = [
        spec.service_account_name.or_zero(),
        spec.service_account.or_zero(),
    ];
    let mut names = names.into_iter();
    names.find(|name| !name.is_empty()).unwrap_or("default")
}

/// A list that is being built.
#[derive(Debug, Default)]
pub struct List<'a> {
    /// The path of the spec that is being read.
    base: &'static str,
    found: Vec<Reference<'a>>,
}

impl<'a> List<'a> {
    fn at(base: &'static str) -> Self {
        Self {
            base,
            found: Vec::new(),
        }
    }

    /// An empty name refers to nothing.
    fn add(&mut self, mut reference: Reference<'a>) {
        if !reference.name.is_empty() {
            reference.path[0] = self.base;
            self.found.push(reference);
        }
    }
}
