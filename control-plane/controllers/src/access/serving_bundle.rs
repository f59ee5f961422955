//! Publishes the CAs that verify the API server as the one ClusterTrustBundle of the signer
//! `kubernetes.io/kube-apiserver-serving`.
//!
//! Watches the CAs and that signer's bundles. The name has a hash of the CAs, so a CA rotation replaces the bundle. Nodes
//! then update the pods that select it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use pintle_client::{Client, DeleteParams, Informer};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::certificates::{SERVING_SIGNER, normalize, serving_bundle_name};
use pintle_kube_types::{Reason, Status};
use tokio::sync::watch;

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

pub(crate) struct Publisher {
    client: Client,
    bundles: Informer<ClusterTrustBundle>,
    pem: watch::Receiver<String>,
    has_logged_refusal: AtomicBool,
}

impl Publisher {
    pub(crate) fn start(host: &mut Host, mut pem: watch::Receiver<String>) {
        let client = host.client("kube-apiserver-serving-clustertrustbundle-publisher");
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            bundles: client.informer(),
            pem: pem.clone(),
            has_logged_refusal: AtomicBool::new(false),
            client,
        });
        host.enqueue(&this.bundles, &queue, |event| {
            is_own(objects::latest(event)?).then(|| SERVING_SIGNER.to_owned())
        });
        host.work(&this, &queue, 1, synced(&[&this.bundles]));
        pem.mark_changed();
        host.spawn(async move {
            while pem.changed().await.is_ok() {
                queue.add(SERVING_SIGNER.to_owned());
            }
        });
    }

    async fn publish(&self, name: &str, anchors: String) -> Result<(), Status> {
        let stored = self.bundles.get(name);
        let mut bundle = stored.as_deref().cloned().unwrap_or_default();
        if bundle.spec.trust_bundle == anchors {
            return Ok(());
        }
        bundle.metadata.name = Some(name.to_owned());
        bundle.spec.signer_name = Some(SERVING_SIGNER.to_owned());
        bundle.spec.trust_bundle = anchors;
        if stored.is_some() {
            self.client.update(&bundle).await.map(drop)
        } else {
            self.client.create(&bundle).await.map(drop)
        }
    }
}

fn is_own(bundle: &ClusterTrustBundle) -> bool {
    bundle.spec.signer_name.as_deref() == Some(SERVING_SIGNER)
}

impl Reconcile for Publisher {
    const NAME: &'static str = "serving-bundle";

    async fn reconcile(&self, _: &str) -> Result<(), ReconcileError> {
        let anchors = normalize(&[self.pem.borrow().as_str()]);
        if anchors.is_empty() {
            return Ok(());
        }
        let name = serving_bundle_name(&anchors);
        match self.publish(&name, anchors).await {
            // The API refuses the kind for as long as an upgrade can be rolled back to a release without it.
            Err(error) if error.reason == Reason::Forbidden => {
                if !self.has_logged_refusal.swap(true, Ordering::Relaxed) {
                    tracing::info!(%error, "waiting to publish the API server's ClusterTrustBundle");
                }
                let what = "the API to accept the bundle".to_owned();
                return Err(ReconcileError::Waiting { what });
            }
            Err(error) if error.is_already_exists() => return Err(ReconcileError::Stale),
            result => result?,
        }
        let params = DeleteParams::default();
        for bundle in self.bundles.list() {
            let other = bundle.name();
            if is_own(&bundle)
                && other != name
                && let Err(error) = (self
                    .client
                    .delete::<ClusterTrustBundle>(None, other, &params))
                .await
                && !error.is_not_found()
            {
                return Err(error.into());
            }
        }
        Ok(())
    }
}
