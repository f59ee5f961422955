//! Lets the pods start: those behind webhooks first, and the programs that write outside the cluster last.

use std::collections::BTreeSet;

use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{Object, load_balancer};
use pintle_util::sort::CollectTree as _;
use serde_json::json;

use super::Run;
use super::create::{HOLD, Wave, held, of_waves};
use crate::assess::Assessment;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::object::{self, SERVICE, addresses, all, backends, kind, node_addresses, subject};

/// How many pods of a Deployment or StatefulSet are ready.
fn ready(workload: &Object) -> u64 {
    at(workload, "/status/readyReplicas").as_u64().unwrap_or(0)
}

impl Run<'_> {
    async fn lift(&self, new: &Cluster, home: &str) -> Result<()> {
        new.delete(&object::new("v1", "ResourceQuota", home, HOLD))
            .await
    }

    async fn create_wave(
        &self,
        new: &Cluster,
        assessment: &Assessment<'_>,
        wave: Wave,
    ) -> Result<()> {
        for source in of_waves(assessment, wave, wave) {
            Box::pin(self.create(new, source, assessment)).await?;
            Box::pin(self.link(new, source)).await?;
        }
        Ok(())
    }

    /// Starts the pods that serve admission, so that no other pod passes without it.
    async fn start_hooks(&self, new: &Cluster, assessment: &Assessment<'_>) -> Result<()> {
        let homes = held(assessment);
        let mut services = Vec::new();
        for hook in assessment
            .moving()
            .filter(|it| !self.choices.waives(&subject(it)))
        {
            let own = backends(hook)
                .into_iter()
                .filter(|it| homes.contains(text(&it["namespace"])));
            services.extend(own.map(|it| (hook, text(&it["namespace"]), text(&it["name"]))));
        }
        for home in services.iter().map(|it| it.1).collect_tree::<BTreeSet<_>>() {
            self.lift(new, home).await?;
        }
        for (hook, home, service) in services {
            let is_pending = async || {
                let slices = new
                    .list("discovery.k8s.io/v1", "EndpointSlice", home)
                    .await?;
                let own = slices
                    .iter()
                    .filter(|it| it.label("kubernetes.io/service-name") == Some(service));
                let is_ready = own
                    .flat_map(|it| items(at(it, "/endpoints")))
                    .any(|it| it["conditions"]["ready"] != false);
                Ok((!is_ready).then(|| {
                    format!(
                        "run `pintle why service/{service} -n {home}`, or pass --waive {}",
                        subject(hook)
                    )
                }))
            };
            self.wait(&format!("the pods behind {}", subject(hook)), is_pending)
                .await?;
        }
        self.create_wave(new, assessment, Wave::Hooks).await
    }

    /// Waits for what was ready or had an address in the old cluster.
    async fn await_ready(
        &self,
        new: &Cluster,
        objects: &[&Object],
        assessment: &Assessment<'_>,
    ) -> Result<()> {
        for &source in objects
            .iter()
            .filter(|it| !self.choices.waives(&subject(it)))
        {
            let was_ready =
                matches!(kind(source), ("apps", "Deployment" | "StatefulSet")) && ready(source) > 0;
            let former = if kind(source) == SERVICE {
                addresses(source)
            } else {
                Vec::new()
            };
            if !was_ready && former.is_empty() {
                continue;
            }
            let (home, name) = (object::namespace(source), object::name(source));
            let is_pending = async || {
                let Some(live) = new.get(source).await? else {
                    return Ok(None);
                };
                // An autoscaler may want fewer pods now.
                let wanted = at(&live, "/spec/replicas")
                    .as_u64()
                    .unwrap_or(0)
                    .min(ready(source));
                let is_done = if was_ready {
                    ready(&live) >= wanted
                } else {
                    !addresses(&live).is_empty()
                };
                let why = format!(
                    "pintle why {}/{name} -n {home}",
                    source.kind().to_lowercase()
                );
                Ok((!is_done).then(|| format!("run `{why}`, or pass --waive {}", subject(source))))
            };
            self.wait(&subject(source), is_pending).await?;
            let live = new.get(source).await?.unwrap_or_default();
            let on_nodes = all(assessment.objects, object::NODE)
                .flat_map(node_addresses)
                .any(|it| former.contains(&it));
            if addresses(&live) != former {
                self.say(format!(
                    "{}: {} replaces {}",
                    subject(source),
                    addresses(&live).join(", "),
                    former.join(", ")
                ));
            } else if !former.is_empty() && !on_nodes && !self.choices.is_whole() {
                self.say(format!(
                    "{}: remove {} from the old cluster's pools, which could allocate it again",
                    subject(source),
                    former.join(", ")
                ));
            }
        }
        Ok(())
    }

    pub(super) async fn start(&self, new: &Cluster, assessment: &Assessment<'_>) -> Result<()> {
        self.say("starting the workloads");
        for service in assessment
            .moving()
            .filter(|it| kind(it) == SERVICE && !addresses(it).is_empty())
        {
            new.patch(
                service,
                None,
                &json!({"metadata": {"annotations": {load_balancer::HOLD: null}}}),
            )
            .await?;
        }
        Box::pin(self.start_hooks(new, assessment)).await?;
        for home in held(assessment) {
            self.lift(new, home).await?;
        }
        self.create_wave(new, assessment, Wave::Pods).await?;
        Box::pin(self.await_ready(
            new,
            &of_waves(assessment, Wave::Held, Wave::Held),
            assessment,
        ))
        .await?;
        self.create_wave(new, assessment, Wave::Writers).await?;
        Box::pin(self.await_ready(
            new,
            &of_waves(assessment, Wave::Writers, Wave::Writers),
            assessment,
        ))
        .await
    }
}
