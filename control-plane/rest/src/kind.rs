//! The built-in kinds, whose types say where their objects are served.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, Metadata, NamespaceResourceScope};
use pintle_kube_codec::Codec;

use crate::Resource;

/// The type of a built-in kind.
pub trait Kind: Metadata<Ty = ObjectMeta> + Codec + Send + Sync {
    /// Its resource.
    const RESOURCE: Resource;
}

impl<T: Metadata<Ty = ObjectMeta, Scope: Scope> + Codec + Send + Sync> Kind for T {
    const RESOURCE: Resource = Resource::new(
        T::GROUP,
        T::VERSION,
        T::URL_PATH_SEGMENT,
        T::KIND,
        <T::Scope as Scope>::NAMESPACED,
    );
}

/// Where the objects of a kind are.
pub trait Scope {
    /// Whether that is in namespaces.
    const NAMESPACED: bool;
}

impl Scope for NamespaceResourceScope {
    const NAMESPACED: bool = true;
}

impl Scope for ClusterResourceScope {
    const NAMESPACED: bool = false;
}
