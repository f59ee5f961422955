//! Says which annotations about a Service's load balancing mean nothing, so that nobody believes in them.
//!
//! Looks at a Service that appears or whose annotations change, and records an Event about each; the API
//! refuses new ones, but an earlier release has stored any.

use k8s_openapi::api::core::v1::Service;
use pintle_client::{EventRecorder, InformerEvent};
use pintle_kube_types::balancing::{Balancing, Meaningless};

use crate::runtime::objects;

/// Records what means nothing of the Service that the event is about.
pub(super) fn report(recorder: &EventRecorder, event: &InformerEvent<Service>) {
    let (old, new) = objects::sides(event);
    let Some(service) = new else { return };
    let before = old.map_or_default(meaningless);
    for one in meaningless(service) {
        if !before.contains(&one) {
            recorder.record(
                objects::reference(service),
                "Warning",
                "InvalidAnnotation",
                format!("{}: {one}; it is ignored", one.annotation),
            );
        }
    }
}

fn meaningless(service: &Service) -> Vec<Meaningless> {
    let annotations = service.metadata.annotations.as_ref();
    let (_, meaningless) = Balancing::read(|name| Some(annotations?.get(name)?.as_str()));
    meaningless
}
