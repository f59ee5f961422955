//! A server's part in `pintle node` and `pintle reset`: the live state behind their plans, and the steps of a retirement.
//!
//! The commands drive these steps and keep no state, so they resume from whatever the cluster shows.

mod departure;
mod outlook;

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, DeleteParams, ListParams, Patch};
use pintle_datastore::Datastore;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::{self, Action, Harm, Location, State, Subject, assess};
use pintle_kube_types::placement::RETIRING;
use pintle_kube_types::volume_move::{Move, Phase};
use pintle_kube_types::{GroupVersionResource, Object};
use pintle_proto::admin::MachinePlan;
use pintle_proto::admin::plan_request::Change;
use pintle_proto::admin::retire_request::Step;
use pintle_session::caller::unavailable;
use pintle_session::node_keys::{NodeKeys, ROLE_LABEL};
use pintle_store::{MemberHealth, MemberStatus};
use pintle_transfer::workloads::Scheduler;
use serde_json::json;
use tonic::Status;

pub(crate) use self::departure::Departures;
use crate::api_servers;
use crate::upgrade::{self, unavailable as store_unavailable};

pub(crate) const SCHEDULER: Scheduler = Scheduler(pintle_scheduler::simulate);

/// Implements gRPC services, so its errors are gRPC's.
#[derive(Clone)]
pub struct Machines {
    pub(crate) store: Datastore,
    pub(crate) client: Client,
    pub(crate) keys: NodeKeys,
}

fn has_role_label(node: &Node) -> bool {
    node.metadata
        .labels
        .iter()
        .any(|it| it.contains_key(ROLE_LABEL))
}

/// The members, and their statuses. One that is down has no registration, so its node is the only server's with its address.
pub(crate) async fn members(
    store: &Datastore,
    nodes: &[Node],
) -> Result<(Vec<impact::Member>, Vec<MemberStatus>), Status> {
    let Some(group) = store.own() else {
        return Ok(Default::default());
    };
    let running = api_servers::registrations(group)
        .await
        .map_err(store_unavailable)?;
    let by_address = |address: &str| {
        let ip = address.parse::<SocketAddr>().ok()?.ip();
        let mut found = nodes.iter().filter(|node| {
            has_role_label(node)
                && node.internal_ips().any(|own| own == ip)
                && running.values().all(|it| it.node != node.name())
        });
        let first = found.next()?;
        found.next().is_none().then(|| first.name().to_owned())
    };
    let statuses = group.member_statuses().await;
    let members = statuses.iter().map(|status| {
        let registered = running.get(&status.member.id).map(|it| it.node.clone());
        impact::Member {
            id: status.member.id,
            node: registered.or_else(|| by_address(&status.member.address)),
            is_voter: status.member.voter,
            is_up: matches!(
                status.health,
                MemberHealth::Healthy | MemberHealth::Lagging | MemberHealth::Unknown
            ),
        }
    });
    Ok((members.collect(), statuses))
}

impl Machines {
    async fn nodes(&self) -> Result<Vec<Node>, Status> {
        self.store.linearizable().await.map_err(store_unavailable)?;
        let listed = self.client.list(None, &ListParams::default()).await;
        Ok(listed.map_err(unavailable)?.0)
    }

    async fn pods(&self, node: &str) -> Result<Vec<Pod>, Status> {
        let params = ListParams {
            field_selector: Some(format!("spec.nodeName={node}")),
            ..ListParams::default()
        };
        Ok(self
            .client
            .list(None, &params)
            .await
            .map_err(unavailable)?
            .0)
    }

    async fn volumes(&self) -> Result<Vec<PersistentVolume>, Status> {
        let listed = self.client.list(None, &ListParams::default()).await;
        Ok(listed.map_err(unavailable)?.0)
    }

    /// A volume that arrives later would be stranded.
    async fn check_moves(&self, plan: &MachinePlan) -> Result<(), Status> {
        for volume in self.volumes().await? {
            let Ok(Some(record)) = Move::of(&volume) else {
                continue;
            };
            let name = volume.metadata.name.unwrap_or_default();
            if record.to == plan.node
                && record.phase != Phase::Cancelled
                && !plan.volumes.contains(&name)
            {
                return Err(Status::failed_precondition(format!(
                    "volume {name} is moving to this node; wait, or run `pintle volume move pv/{name} --cancel`"
                )));
            }
        }
        Ok(())
    }

    /// An upgrade restarts the machines in the order of their roles, so those stay until it has ended.
    fn check_role_change(&self) -> Result<(), Status> {
        if self.store.own().is_none() {
            return Err(Status::failed_precondition(
                "roles cannot be changed with an external etcd; retire the node, and start it again in the other role",
            ));
        }
        match upgrade::unfinalized(&self.store).map_err(store_unavailable)? {
            Some(summary) => Err(Status::failed_precondition(format!(
                "roles cannot be changed during an upgrade ({summary}); finalize it or roll it back first"
            ))),
            None => Ok(()),
        }
    }

    /// What a change would do, and how far it has come.
    pub async fn plan(&self, change: &Change) -> Result<MachinePlan, Status> {
        let nodes = self.nodes().await?;
        let (members, _) = members(&self.store, &nodes).await?;
        let (node, member) = match change {
            Change::Promote(node) | Change::Demote(node) | Change::Retire(node) => (
                node.clone(),
                members.iter().find(|it| it.node.as_ref() == Some(node)),
            ),
            Change::RemoveMember(id) => {
                let member = members.iter().find(|it| it.id == *id);
                (
                    member.and_then(|it| it.node.clone()).unwrap_or_default(),
                    member,
                )
            }
        };
        let found = nodes.iter().find(|it| it.name() == node);
        let mut plan = MachinePlan {
            exists: found.is_some(),
            is_ready: found.is_some_and(Node::is_ready),
            has_role_label: found.is_some_and(has_role_label),
            node_ip: found
                .and_then(|node| node.internal_ips().next())
                .map_or_default(|address| address.to_string()),
            member_id: member.map_or(0, |it| it.id),
            is_serving: member.is_some_and(|it| it.is_voter && it.is_up),
            node: node.clone(),
            ..MachinePlan::default()
        };
        let mut state = State::default();
        let action = match change {
            Change::Promote(_) => self.check_role_change().map(|()| Action::AddServer)?,
            Change::Demote(_) => self
                .check_role_change()
                .map(|()| Action::RemoveMember(plan.member_id))?,
            Change::RemoveMember(id) => Action::RemoveMember(*id),
            Change::Retire(_) => {
                if plan.is_ready && member.is_some() {
                    self.check_role_change()?;
                }
                state = Box::pin(self.workloads(&node, &nodes, plan.is_ready)).await?;
                plan.is_retired = self.keys.is_retired(&node).await.map_err(unavailable)?;
                plan_moves(&mut plan, &mut state);
                self.check_moves(&plan).await?;
                Action::Retire(&node)
            }
        };
        let unknown = members
            .iter()
            .filter(|it| it.node.is_none() && member.is_none() && plan.has_role_label);
        state.unchecked.extend(unknown.map(|it| {
            format!("whether member {0}, which is down, is this node's; if so, run `pintle member remove {0}`", it.id)
        }));
        state.members = members;
        let impact = assess(&state, action);
        plan.has_losses |= impact.losses().next().is_some();
        plan.loses_quorum = [Subject::Quorum, Subject::Cluster]
            .iter()
            .any(|it| impact.harm(it) == Some(Harm::Destroys));
        plan.impact = impact.lines();
        Ok(plan)
    }

    /// Performs one step, and returns what that still waits for.
    pub async fn retire(&self, node: &str, step: Step) -> Result<Vec<String>, Status> {
        let done = match step {
            Step::Cordon => {
                let labels = json!({RETIRING: self.client.now().as_second().to_string()});
                let patch =
                    json!({"metadata": {"labels": labels}, "spec": {"unschedulable": true}});
                let patch = Patch::Merge(patch);
                self.client
                    .patch_raw::<Node>(None, node, &patch, None)
                    .await
                    .map(drop)
            }
            Step::Evict => return self.evict(node, |it| !it.belongs_to_node()).await,
            Step::EvictUnowned => return self.evict(node, |it| it.controller.is_none()).await,
            Step::Delete => {
                self.keys.retire(node).await.map_err(unavailable)?;
                self.client
                    .delete::<Node>(None, node, &DeleteParams::default())
                    .await
            }
        };
        match done {
            Err(status) if !status.is_not_found() => Err(unavailable(status)),
            _ => Ok(Vec::new()),
        }
    }

    async fn request_eviction(&self, pod: &ObjectMeta) -> Result<(), pintle_kube_types::Status> {
        let (namespace, name) = (pod.namespace.as_deref(), pod.name.as_deref());
        let mut eviction = Object::default();
        eviction.set_name(name.unwrap_or_default());
        eviction.set_path(&["apiVersion"], "policy/v1".into());
        eviction.set_path(&["kind"], "Eviction".into());
        eviction.set_path(
            &["deleteOptions"],
            json!({"preconditions": {"uid": pod.uid}}),
        );
        let pods = GroupVersionResource::new("", "v1", "pods");
        let created = self
            .client
            .dyn_create(&pods, namespace, name, Some("eviction"), eviction);
        created.await.map(drop)
    }

    /// Evicts each pod that was there when the retirement began. Those that bypass the cordon would never end.
    async fn evict(
        &self,
        node: &str,
        must_go: fn(&impact::Pod) -> bool,
    ) -> Result<Vec<String>, Status> {
        let labels = match self.client.get::<Node>(None, node).await {
            Err(status) if status.is_not_found() => return Ok(Vec::new()),
            found => found.map_err(unavailable)?.metadata.labels,
        };
        let began = labels.and_then(|labels| labels.get(RETIRING)?.parse::<i64>().ok());
        let began = began.ok_or_else(|| {
            Status::failed_precondition(format!("node {node} was uncordoned, so it is not retired"))
        })?;
        let (mut waiting, mut returned) = (Vec::new(), Vec::new());
        for pod in self.pods(node).await? {
            let Some(found) = impact::Pod::of(&pod, node).filter(must_go) else {
                continue;
            };
            let meta = &pod.metadata;
            let created = meta.creation_timestamp.as_ref();
            let evicted = if meta.deletion_timestamp.is_some() {
                Ok(())
            } else if created.is_some_and(|time| time.0.as_second() > began) {
                returned.push(found.key);
                continue;
            } else {
                self.request_eviction(meta).await
            };
            waiting.push(match evicted {
                Err(status) if !status.is_not_found() => {
                    format!("pod {}: {}", found.key, status.message)
                }
                _ => format!("pod {} to stop", found.key),
            });
        }
        if waiting.is_empty() && !returned.is_empty() {
            return Err(Status::aborted(format!(
                "these pods came to the node after its cordon, through `nodeName`, an affinity for its name or another scheduler: {}",
                returned.join(", ")
            )));
        }
        Ok(waiting)
    }
}

/// Lists the built-in volumes. They cannot leave a node that is not Ready.
fn plan_moves(plan: &mut MachinePlan, state: &mut State) {
    for volume in &mut state.volumes {
        if matches!(volume.location, Location::BuiltIn(_)) {
            plan.volumes.push(volume.name.clone());
            if !plan.is_ready {
                volume.location = Location::Pinned(plan.node.clone());
            }
        }
    }
    if !plan.is_ready && state.pods.iter().any(|it| !it.belongs_to_node()) {
        plan.has_losses = true;
        let doubt = "that the machine is off; the node is not Ready, so its pods could run twice";
        state.unchecked.push(doubt.to_owned());
    }
}
