//! The vocabulary for Kubernetes objects: each question about an object has its one answer here.
//!
//! An accessor reads as Go does: a missing field is its zero value. The traits apply alike to a whole object and to a
//! projection of it, so a rule is written once for the API, the controllers, the scheduler, the node and the commands.
//! `use pintle_kube_types::access::prelude::*` brings all of them into scope.

mod condition;
mod container;
mod endpoint;
mod meta;
mod node;
mod pod;
#[cfg(test)]
mod tests;
mod workload;
mod zero;

pub use condition::{ConditionFields, Conditions};
pub use container::{ContainerFields, Containers, HostPort, containers_in};
pub use endpoint::{EndpointFields, Usability};
pub use meta::{Meta, ObjectExt, controller_among, controller_in};
pub use node::NodeFields;
pub use pod::{PodFields, VolumeFields, is_terminal};
pub use workload::{Workload, template_pointer};
pub use zero::OrZero;

/// The methods of the vocabulary, without the names of their traits.
pub mod prelude {
    pub use super::{
        ConditionFields as _, Conditions as _, ContainerFields as _, Containers as _,
        EndpointFields as _, Meta as _, NodeFields as _, ObjectExt as _, OrZero as _,
        PodFields as _, VolumeFields as _, Workload as _,
    };
}
