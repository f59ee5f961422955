//! Refuses a pod that would pass its Queue's cap, state or order by naming its node.

use pintle_api::access::Access;
use pintle_api::admission::{Plugin, Review};
use pintle_api::auth::authorize::Authorizers;
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::scheduling::{GROUP, QUEUE_LABEL};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

pub(crate) struct QueueBypass(pub(crate) Lister, pub(crate) Authorizers);

#[async_trait]
impl Plugin for QueueBypass {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("", "pods")
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(pod) = new.filter(|it| !text(at(it, "/spec/nodeName")).is_empty()) else {
            return Ok(());
        };
        let Some(why) = self.fault(review.namespace(), pod).await? else {
            return Ok(());
        };
        let binding = Access {
            subresource: Some("binding"),
            ..review.attributes.access()
        };
        if self.1.allows(&binding).await {
            return Ok(());
        }
        let why = format!("spec.nodeName bypasses the scheduler, but {why}; use a nodeSelector");
        Err(review.refuse(pod, &why))
    }
}

fn queue_of(object: &Object) -> Option<&str> {
    object.label(QUEUE_LABEL).filter(|it| !it.is_empty())
}

impl QueueBypass {
    async fn fault(&self, namespace: Option<&str>, pod: &Object) -> Result<Option<String>, Status> {
        let name = text(at(pod, "/spec/schedulingGroup/podGroupName"));
        if name.is_empty() && queue_of(pod).is_none() {
            return Ok(None);
        }
        self.0.catch_up().await?;
        let mut group = None;
        if !name.is_empty() {
            group = self
                .0
                .get("scheduling.k8s.io", "podgroups", namespace, name)?;
            if group.is_none() {
                return Ok(Some(format!("PodGroup {name} does not exist yet")));
            }
        }
        let Some(name) = group.as_ref().and_then(queue_of).or_else(|| queue_of(pod)) else {
            return Ok(None);
        };
        // The scheduler would complete the gang before any other pod.
        let is_gang = |it: &Object| !at(it, "/spec/schedulingPolicy/gang").is_null();
        if group.as_ref().is_some_and(is_gang) {
            return Ok(Some(format!("its gang must wait in Queue {name}")));
        }
        let is_limited = |queue: Object| {
            let capability = at(&queue, "/spec/capability").as_object();
            capability.is_some_and(|it| !it.is_empty()) || at(&queue, "/spec/state") == "Closed"
        };
        let queue = self.0.get(GROUP, "queues", None, name)?;
        let why = format!("Queue {name} has a capability or is closed");
        Ok(queue.is_some_and(is_limited).then_some(why))
    }
}
