//! Metadata, which every object has.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::Value;

use crate::lookup;
use crate::selector::Labels;

/// An object's `metadata`, or a projection of it.
pub trait Meta: Sync {
    /// `name`.
    fn name(&self) -> &str;
    /// `namespace`.
    fn namespace(&self) -> &str;
    /// `uid`.
    fn uid(&self) -> &str;
    /// `resourceVersion`.
    fn resource_version(&self) -> &str;
    /// `generation`.
    fn generation(&self) -> i64;
    /// `labels`.
    fn labels(&self) -> &Labels;
    /// `annotations`.
    fn annotations(&self) -> &Labels;
    /// `ownerReferences`.
    fn owners(&self) -> &[OwnerReference];
    /// `finalizers`.
    fn finalizers(&self) -> &[String];
    /// `creationTimestamp`.
    fn created(&self) -> Option<Timestamp>;
    /// `deletionTimestamp`.
    fn deleted(&self) -> Option<Timestamp>;

    /// The value of one label.
    fn label(&self, key: &str) -> Option<&str> {
        self.labels().get(key).map(String::as_str)
    }

    /// The value of one annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations().get(key).map(String::as_str)
    }

    /// Whether `deletionTimestamp` is set.
    fn is_deleting(&self) -> bool {
        self.deleted().is_some()
    }

    /// The owner that manages the object.
    fn controller(&self) -> Option<&OwnerReference> {
        controller_among(self.owners())
    }
}

/// The one of an object's owners that manages it.
pub fn controller_among(owners: &[OwnerReference]) -> Option<&OwnerReference> {
    owners.iter().find(|owner| owner.controller == Some(true))
}

/// The same for `metadata` as JSON.
pub fn controller_in(metadata: &Value) -> Option<&Value> {
    let mut owners = lookup::items(&metadata["ownerReferences"]).iter();
    owners.find(|owner| owner["controller"] == true)
}

/// Implements [`Meta`] for a type with the field names of `ObjectMeta`.
#[macro_export]
macro_rules! impl_meta {
    ($meta:ty) => {
        const _: () = {
            use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
            use k8s_openapi::jiff::Timestamp;
            use $crate::access::OrZero as _;
            use $crate::selector::Labels;

            impl $crate::access::Meta for $meta {
                fn name(&self) -> &str {
                    self.name.or_zero()
                }
                fn namespace(&self) -> &str {
                    self.namespace.or_zero()
                }
                fn uid(&self) -> &str {
                    self.uid.or_zero()
                }
                fn resource_version(&self) -> &str {
                    self.resource_version.or_zero()
                }
                fn generation(&self) -> i64 {
                    self.generation.unwrap_or_default()
                }
                fn labels(&self) -> &Labels {
                    self.labels.or_zero()
                }
                fn annotations(&self) -> &Labels {
                    self.annotations.or_zero()
                }
                fn owners(&self) -> &[OwnerReference] {
                    self.owner_references.or_zero()
                }
                fn finalizers(&self) -> &[String] {
                    self.finalizers.or_zero()
                }
                fn created(&self) -> Option<Timestamp> {
                    Some(self.creation_timestamp.as_ref()?.0)
                }
                fn deleted(&self) -> Option<Timestamp> {
                    Some(self.deletion_timestamp.as_ref()?.0)
                }
            }
        };
    };
}

impl_meta!(ObjectMeta);

/// Implements methods by those of the type `T` behind a reference.
macro_rules! forward {
    ($($method:ident -> $output:ty;)+) => {$(
        fn $method(&self) -> $output {
            T::$method(self)
        }
    )+};
}
pub(super) use forward;

impl<T: Meta + ?Sized> Meta for &T {
    forward! {
        name -> &str;
        namespace -> &str;
        uid -> &str;
        resource_version -> &str;
        generation -> i64;
        labels -> &Labels;
        annotations -> &Labels;
        owners -> &[OwnerReference];
        finalizers -> &[String];
        created -> Option<Timestamp>;
        deleted -> Option<Timestamp>;
    }
}

/// The metadata of an object of any kind, read from the object itself.
pub trait ObjectExt {
    /// `metadata`.
    fn object_meta(&self) -> &dyn Meta;

    /// Its name.
    fn name(&self) -> &str {
        self.object_meta().name()
    }

    /// Its namespace; empty for a cluster-scoped object.
    fn namespace(&self) -> &str {
        self.object_meta().namespace()
    }

    /// Its UID.
    fn uid(&self) -> &str {
        self.object_meta().uid()
    }

    /// The generation of its spec.
    fn generation(&self) -> i64 {
        self.object_meta().generation()
    }

    /// Its labels.
    fn labels(&self) -> &Labels {
        self.object_meta().labels()
    }

    /// The value of one label.
    fn label(&self, key: &str) -> Option<&str> {
        self.object_meta().label(key)
    }

    /// Its annotations.
    fn annotations(&self) -> &Labels {
        self.object_meta().annotations()
    }

    /// The value of one annotation.
    fn annotation(&self, key: &str) -> Option<&str> {
        self.object_meta().annotation(key)
    }

    /// Its owners.
    fn owners(&self) -> &[OwnerReference] {
        self.object_meta().owners()
    }

    /// The owner that manages it.
    fn controller(&self) -> Option<&OwnerReference> {
        self.object_meta().controller()
    }

    /// Whether the object with this UID is one of its owners.
    fn is_owned_by(&self, uid: &str) -> bool {
        self.owners().iter().any(|owner| owner.uid == uid)
    }

    /// Its finalizers.
    fn finalizers(&self) -> &[String] {
        self.object_meta().finalizers()
    }

    /// When it was created.
    fn created(&self) -> Option<Timestamp> {
        self.object_meta().created()
    }

    /// `deletionTimestamp`, which for a pod is the end of its grace period.
    fn deleted(&self) -> Option<Timestamp> {
        self.object_meta().deleted()
    }

    /// Whether its deletion has begun.
    fn is_deleting(&self) -> bool {
        self.object_meta().is_deleting()
    }
}

impl<T: k8s_openapi::Metadata<Ty: Meta>> ObjectExt for T {
    fn object_meta(&self) -> &dyn Meta {
        self.metadata()
    }
}
