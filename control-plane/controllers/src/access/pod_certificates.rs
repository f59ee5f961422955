//! Deletes old PodCertificateRequests, whatever their state.
//!
//! Watches the requests. A node that still waits for a deleted one makes another.

use std::sync::Arc;

use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use pintle_client::{Client, DeleteParams, Informer};
use pintle_kube_types::access::prelude::*;

use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

/// How long a request is kept after its creation.
const TTL_SECONDS: i64 = 15 * 60;

pub(crate) struct Cleaner {
    client: Client,
    requests: Informer<PodCertificateRequest>,
    queue: WorkQueue,
    clock: Clock,
}

impl Cleaner {
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("podcertificaterequestcleaner");
        let this = Arc::new(Self {
            requests: client.informer(),
            queue: WorkQueue::new(),
            clock: host.clock(),
            client,
        });
        host.enqueue(&this.requests, &this.queue, objects::current_key);
        host.work(&this, &this.queue, 1, synced(&[&this.requests]));
    }
}

impl Reconcile for Cleaner {
    const NAME: &'static str = "pod-certificate-cleaner";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(request) = self.requests.get(key) else {
            return Ok(());
        };
        let meta = &request.metadata;
        let (Some(created), None) = (&meta.creation_timestamp, &meta.deletion_timestamp) else {
            return Ok(());
        };
        let left = self.clock.until(created.0.as_second() + TTL_SECONDS);
        if !left.is_zero() {
            self.queue.add_after(key.to_owned(), left);
            return Ok(());
        }
        let params = DeleteParams {
            precondition_uid: meta.uid.clone(),
            ..DeleteParams::default()
        };
        let (namespace, name) = (meta.namespace.as_deref(), meta.name());
        let deleted = (self.client).delete::<PodCertificateRequest>(namespace, name, &params);
        match deleted.await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
