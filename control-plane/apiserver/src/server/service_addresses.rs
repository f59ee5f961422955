//! Reconciles the default ServiceCIDR and the Services' IPAddresses at startup, and frees IPAddresses without a Service.
//!
//! A store that Pintle 0.1.0 wrote has claims of ClusterIPs, but no IPAddresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::networking::v1::ServiceCIDR;
use pintle_api::storage::hub::Change;
use pintle_api::storage::key;
use pintle_api::storage::persist::{Current, Effects, store_failed};
use pintle_client::Client;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::Status;
use pintle_kube_types::service_cidr::DEFAULT as DEFAULT_CIDR;
use pintle_store::{Compare, Op, RangeRequest, Txn};
use pintle_supervisor::work;
use serde_json::{Value, json};

use super::ApiServer;
use super::bootstrap::ensure;
use crate::kinds::networking::ip_address;

/// Concurrent repairs share a disk sync.
const CONCURRENCY: usize = 64;
/// How long a restored IPAddress waits for its Service, as in kube-apiserver's repair loop.
const ORPHAN_TTL: Duration = Duration::from_mins(1);
/// Between checks, while there are such objects.
const ORPHAN_INTERVAL: Duration = Duration::from_secs(2);

impl ApiServer {
    pub(super) async fn reconcile_service_cidr(&self, client: &Client) -> Result<(), Status> {
        let cidrs: Value = self
            .core
            .config
            .service_cidrs()
            .iter()
            .map(ToString::to_string)
            .collect();
        let storage = &self.core.storage;
        let key = key::object(
            &key::resource("networking.k8s.io", "servicecidrs"),
            None,
            DEFAULT_CIDR,
        );
        let Some(current) = storage.read(&key)? else {
            let default = json!({"metadata": {"name": DEFAULT_CIDR}, "spec": {"cidrs": cidrs}});
            let default = ServiceCIDR::from_json_value(&default).map_err(Status::internal_error)?;
            return ensure(client, &default).await;
        };
        let mut default = current.object()?;
        if default.pointer("/spec/cidrs") != Some(&cidrs) {
            // The field is immutable for clients.
            default.set_path(&["spec", "cidrs"], cidrs);
            storage
                .replace(None, &current, &default, Effects::default(), false)
                .await?;
        }
        Ok(())
    }

    pub(super) async fn reconcile_ip_addresses(&self) -> Result<(), Status> {
        let mut addresses = BTreeSet::new();
        for prefix in [key::SERVICE_IPS.to_owned(), ip_address::prefix()] {
            let request = RangeRequest::prefix(prefix.clone());
            for kv in self
                .core
                .store()
                .range(&request)
                .await
                .map_err(store_failed)?
                .kvs
            {
                addresses
                    .extend(String::from_utf8_lossy(&kv.key[prefix.len()..]).parse::<IpAddr>());
            }
        }
        for batch in Vec::from_iter(addresses).chunks(CONCURRENCY) {
            let repairs: Vec<_> = batch.iter().map(|ip| self.repair(*ip)).collect();
            futures_util::future::try_join_all(repairs).await?;
        }
        Ok(())
    }

    /// Deletes the IPAddresses that have the allocator's label but no Service, such as those that a backup tool restores.
    pub(super) async fn free_orphaned_ip_addresses(self) {
        let mut cursor = self
            .core
            .storage
            .hub()
            .resource(&ip_address::prefix())
            .cursor();
        let mut suspects = BTreeSet::new();
        let mut entries = cursor.snapshot().entries;
        loop {
            suspects.extend(
                entries
                    .iter()
                    .filter_map(|it| it.object_key().parse::<IpAddr>().ok()),
            );
            for ip in std::mem::take(&mut suspects) {
                let is_settled = work(self.free_if_orphaned(ip))
                    .await
                    .unwrap_or_else(|status| {
                        tracing::debug!(%ip, %status, "failed to check an IPAddress; retrying");
                        false
                    });
                suspects.extend((!is_settled).then_some(ip));
                tokio::task::coop::consume_budget().await;
            }
            let change = if suspects.is_empty() {
                Some(cursor.next_batch().await)
            } else {
                tokio::time::sleep(ORPHAN_INTERVAL).await;
                cursor.take()
            };
            entries = match change {
                None => Vec::new(),
                Some(Change::Events { events, .. }) => {
                    events.iter().map(|it| it.entry().clone()).collect()
                }
                Some(Change::Lost) => cursor.snapshot().entries,
                Some(Change::Closed) => return std::future::pending().await,
            };
        }
    }

    /// False if the address needs another check.
    async fn free_if_orphaned(&self, ip: IpAddr) -> Result<bool, Status> {
        let claim = self.core.store().get(&key::service_ip(ip));
        if claim.map_err(store_failed)?.is_some() {
            return Ok(true);
        }
        let current = self.core.storage.read(&ip_address::store_key(ip))?;
        let object = current.as_ref().map(Current::object).transpose()?;
        let Some(object) = object.filter(|it| ip_address::service(it).is_some()) else {
            return Ok(true);
        };
        let created = object.str_at(&["metadata", "creationTimestamp"]);
        let created: jiff::Timestamp = created.and_then(|it| it.parse().ok()).unwrap_or_default();
        if self
            .core
            .clock()
            .now()
            .duration_since(created)
            .unsigned_abs()
            >= ORPHAN_TTL
        {
            tracing::info!(%ip, "deleting an IPAddress that no Service uses");
            self.repair(ip).await?;
        }
        Ok(false)
    }

    /// Makes an IPAddress agree with the claim, unless either is written meanwhile.
    async fn repair(&self, ip: IpAddr) -> Result<(), Status> {
        let (claim_key, object_key) = (key::service_ip(ip), ip_address::store_key(ip));
        let claim = self.core.store().get(&claim_key).map_err(store_failed)?;
        let owner = claim
            .as_ref()
            .map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
        let current = self.core.storage.read(&object_key)?;
        let object = current.as_ref().map(Current::object).transpose()?;
        if owner == object.as_ref().and_then(ip_address::service) {
            return Ok(());
        }
        let txn = Txn {
            success: vec![match owner {
                Some(service) => ip_address::put(ip, &service, self.core.clock().now()),
                None => Op::delete(object_key.clone()),
            }],
            compares: vec![
                Compare::mod_revision(claim_key, claim.map_or(0, |kv| kv.mod_revision)),
                Compare::mod_revision(object_key, current.map_or(0, |current| current.revision)),
            ],
            failure: Vec::new(),
        };
        self.core
            .store()
            .txn(txn)
            .await
            .map(drop)
            .map_err(store_failed)
    }
}
