//! Publishes the cluster's certificate authority in every namespace, as the ConfigMap
//! `kube-root-ca.crt`, from where pods get it to verify the API server.
//!
//! Watches: Namespaces and the ConfigMaps of that name. Changes: those ConfigMaps. Who reacts next:
//! nodes, which project it into pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Cached, Client, Informer};
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::Tree;
use tokio::sync::watch;

use super::namespace::is_active;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, is_namespace_terminating, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const NAME: &str = "root-ca-cert-publisher";
const CONFIG_MAP: &str = "kube-root-ca.crt";
const DESCRIPTION: (&str, &str) = (
    "kubernetes.io/description",
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal \
     endpoints such as the internal service IP or kubernetes.default.svc. No other usage is \
     guaranteed across distributions of Kubernetes clusters.",
);

/// The controller; see the module documentation.
pub(crate) struct RootCa {
    client: Client,
    namespaces: Informer<Namespace>,
    config_maps: Informer<Cached<ConfigMap>>,
    pem: watch::Receiver<String>,
}

impl RootCa {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, pem: watch::Receiver<String>) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            namespaces: client.informer(),
            config_maps: client.informer(),
            pem,
            client,
        });
        host.enqueue(&this.namespaces, &queue, objects::current_key);
        host.enqueue(&this.config_maps, &queue, |event| {
            let meta = &objects::latest(event)?.metadata;
            (meta.name() == CONFIG_MAP).then(|| meta.namespace().to_owned())
        });
        let (mut pem, keys, namespaces) =
            (this.pem.clone(), queue.clone(), this.namespaces.clone());
        host.spawn(async move {
            while pem.changed().await.is_ok() {
                for namespace in namespaces.list() {
                    keys.add(namespace.name().to_owned());
                }
            }
        });
        let ready = synced(&[&this.namespaces, &this.config_maps]);
        host.work(&this, &queue, 2, ready);
    }

    fn data(&self) -> BTreeMap<String, String> {
        Tree::from_items([("ca.crt".to_owned(), self.pem.borrow().clone())])
    }
}

impl Reconcile for RootCa {
    const NAME: &'static str = "root-ca";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let active = self
            .namespaces
            .get(key)
            .is_some_and(|namespace| is_active(&namespace));
        if !active {
            return Ok(());
        }
        let (annotation, text) = DESCRIPTION;
        let stored = match self.config_maps.get(&format!("{key}/{CONFIG_MAP}")) {
            Some(cached) => self.client.load(&cached).await?,
            None => None,
        };
        let written = match stored {
            None => {
                let map = ConfigMap {
                    metadata: ObjectMeta {
                        name: Some(CONFIG_MAP.to_owned()),
                        namespace: Some(key.to_owned()),
                        annotations: Some(Tree::from_items([(
                            annotation.to_owned(),
                            text.to_owned(),
                        )])),
                        ..ObjectMeta::default()
                    },
                    data: Some(self.data()),
                    ..ConfigMap::default()
                };
                self.client.create(&map).await
            }
            Some(mut map) => {
                let described = map
                    .metadata
                    .annotations
                    .as_ref()
                    .and_then(|annotations| annotations.get(annotation))
                    .is_some_and(|found| found == text);
                if described && map.data.as_ref() == Some(&self.data()) {
                    return Ok(());
                }
                map.data = Some(self.data());
                map.metadata
                    .annotations
                    .get_or_insert_default()
                    .insert(annotation.to_owned(), text.to_owned());
                self.client.update(&map).await
            }
        };
        match written {
            Ok(_) => Ok(()),
            Err(error)
                if error.is_already_exists()
                    || error.is_not_found()
                    || is_namespace_terminating(&error) =>
            {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}
