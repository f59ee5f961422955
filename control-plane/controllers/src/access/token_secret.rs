//! Fills in Secrets of type `kubernetes.io/service-account-token`, and deletes those whose account is gone.
//!
//! Watches Secrets and ServiceAccounts, and writes Secrets. The authenticator accepts a token while its Secret
//! holds it.

use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use pintle_client::user::GROUP_AUTHENTICATED;
use pintle_client::{Cached, Client, DeleteParams, Informer, UserInfo, object_key};
use pintle_kube_types::access::prelude::*;
use tokio::sync::watch;

use super::Signer;
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
const BY_ACCOUNT: &str = "token-account";

pub(crate) struct TokenSecrets {
    client: Client,
    secrets: Informer<Cached<Secret>>,
    signer: Arc<dyn Signer>,
    root_ca: watch::Receiver<String>,
}

impl TokenSecrets {
    pub(crate) fn start(
        host: &mut Host,
        signer: Arc<dyn Signer>,
        root_ca: watch::Receiver<String>,
    ) {
        // As in Kubernetes, the controller that issues tokens has no service account.
        let user = UserInfo::new("system:kube-controller-manager", &[GROUP_AUTHENTICATED]);
        let client = host.client(Self::NAME).impersonate(user);
        let secrets: Informer<Cached<Secret>> = client.informer();
        secrets.add_index(BY_ACCOUNT, |secret| {
            account_name(secret)
                .map(|name| objects::sibling(&secret.metadata, name))
                .into_iter()
                .collect()
        });
        let queue = WorkQueue::new();
        host.enqueue(&secrets, &queue, |event| {
            let secret = objects::latest(event)?;
            account_name(secret).map(|_| object_key(&secret.metadata))
        });
        let (keys, indexed) = (queue.clone(), secrets.clone());
        host.watch(&client.informer::<ServiceAccount>(), move |event| {
            if let (Some(deleted), None) = objects::sides(&event) {
                for secret in indexed.by_index(BY_ACCOUNT, &object_key(&deleted.metadata)) {
                    keys.add(object_key(&secret.metadata));
                }
            }
        });
        let (mut rotated, keys, all) = (root_ca.clone(), queue.clone(), secrets.clone());
        host.spawn(async move {
            while rotated.changed().await.is_ok() {
                for secret in all.list().iter().filter(|it| account_name(it).is_some()) {
                    keys.add(object_key(&secret.metadata));
                }
            }
        });
        let this = Arc::new(Self {
            client,
            secrets: secrets.clone(),
            signer,
            root_ca,
        });
        host.work(&this, &queue, 2, async move { secrets.synced().await });
    }

    fn filled(&self, secret: &Secret, account: &ServiceAccount) -> Result<Secret, ReconcileError> {
        let meta = &secret.metadata;
        let mut next = secret.clone();
        let data = next.data.get_or_insert_default();
        data.insert(
            "ca.crt".to_owned(),
            ByteString(self.root_ca.borrow().clone().into_bytes()),
        );
        let namespace = data.entry("namespace".to_owned()).or_default();
        if namespace.0.is_empty() {
            namespace.0 = meta.namespace().into();
        }
        let token = data.entry("token".to_owned()).or_default();
        if token.0.is_empty() {
            token.0 = self.signer.secret_token(account, meta.name())?.into_bytes();
        }
        let annotations = next.metadata.annotations.get_or_insert_default();
        annotations.insert(ACCOUNT_UID.to_owned(), account.uid().to_owned());
        Ok(next)
    }
}

fn annotation<'a>(secret: &'a Cached<Secret>, key: &str) -> Option<&'a str> {
    let value = secret.metadata.annotations.as_ref()?.get(key)?;
    (!value.is_empty()).then_some(value.as_str())
}

fn account_name(secret: &Cached<Secret>) -> Option<&str> {
    annotation(secret, ACCOUNT_NAME)
        .filter(|_| secret.type_.as_deref() == Some("kubernetes.io/service-account-token"))
}

impl Reconcile for TokenSecrets {
    const NAME: &'static str = "token-secret";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let secret = self.secrets.get(key);
        let Some((cached, name)) = secret
            .as_deref()
            .and_then(|secret| Some((secret, account_name(secret)?)))
        else {
            return Ok(());
        };
        let (meta, uid) = (&cached.metadata, annotation(cached, ACCOUNT_UID));
        let namespace = meta.namespace.as_deref();
        // A live read: the account may be newer than the cache.
        match self.client.get::<ServiceAccount>(namespace, name).await {
            Ok(account) if uid.is_none_or(|uid| uid == account.uid()) => {
                // A later revision has its own event.
                let is_same = |it: &Secret| it.metadata.resource_version == meta.resource_version;
                let Some(secret) = self.client.load(cached).await?.filter(is_same) else {
                    return Ok(());
                };
                let next = self.filled(&secret, &account)?;
                if next != secret && secret.immutable != Some(true) {
                    self.client.update(&next).await?;
                }
            }
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {
                let params = DeleteParams {
                    precondition_resource_version: meta.resource_version.clone(),
                    ..DeleteParams::default()
                };
                self.client
                    .delete::<Secret>(namespace, meta.name(), &params)
                    .await?;
            }
        }
        Ok(())
    }
}
