//! Serves `pintle volume move`: checks a request, chooses the node, and writes or reads the record.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pintle_client::{ListParams, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::placement::Simulation;
use pintle_kube_types::storage::{self, RESTORE_REQUESTED};
use pintle_kube_types::volume_move::{self, MOVE_FAILURE, Move, Phase};
use pintle_kube_types::{Reason, Status, snapshot};
use pintle_proto::admin::move_volume_request::Action as Command;
use pintle_proto::admin::{MoveVolumeRequest, MoveVolumeResponse};
use pintle_proto::node::move_target::Action;
use pintle_util::sort::Order as _;
use pintle_util::text::bytes;

use super::fit::{Group, is_ephemeral, relocated, strands};
use super::{MoveError, VolumeMoves, claim_of, name_of, recording};
use crate::workloads;

fn refuse<T>(message: String) -> Result<T, MoveError> {
    Err(MoveError::Refused(message))
}

/// The moves that one request has planned so far.
#[derive(Default)]
struct Rehearsal {
    simulation: Option<Box<dyn Simulation>>,
    /// The new node of each volume.
    moved: BTreeMap<String, String>,
    /// The size of the files that each node receives.
    bytes: BTreeMap<String, u64>,
}

impl VolumeMoves {
    /// Serves a request.
    pub async fn request(
        &self,
        request: &MoveVolumeRequest,
    ) -> Result<MoveVolumeResponse, MoveError> {
        if !request.retired_volumes.is_empty() {
            return Box::pin(self.rehearse_retirement(request)).await;
        }
        loop {
            match Box::pin(self.try_request(request, &mut Rehearsal::default())).await {
                Err(MoveError::Api(status)) if status.is_conflict() => {}
                result => return result,
            }
        }
    }

    /// Plans each move in the cluster that the earlier ones leave.
    async fn rehearse_retirement(
        &self,
        request: &MoveVolumeRequest,
    ) -> Result<MoveVolumeResponse, MoveError> {
        if !request.dry_run {
            return refuse("a request for several volumes must be a dry run".to_owned());
        }
        let (mut rehearsal, mut all) = (Rehearsal::default(), MoveVolumeResponse::default());
        let mut next = request.clone();
        for name in &request.retired_volumes {
            if rehearsal.moved.contains_key(name) {
                continue;
            }
            next.name.clone_from(name);
            let plan = match Box::pin(self.try_request(&next, &mut rehearsal)).await {
                Err(MoveError::Refused(reason)) => {
                    return refuse(format!(
                        "volume {name} cannot move: {reason}. Make room for it and its pods, stop those pods, or delete its claim"
                    ));
                }
                plan => plan?,
            };
            let (from, to) = (&plan.from, &plan.to);
            for volume in plan.volumes {
                let line = format!("moves volume {volume} from node {from} to node {to}");
                all.impact.push(line);
                rehearsal.moved.insert(volume, to.clone());
            }
            all.impact.extend(plan.impact);
        }
        Ok(all)
    }

    async fn resolve(&self, request: &MoveVolumeRequest) -> Result<String, MoveError> {
        let MoveVolumeRequest {
            namespace, name, ..
        } = request;
        if namespace.is_empty() {
            return Ok(name.clone());
        }
        let claim: PersistentVolumeClaim = self.client.get(Some(namespace), name).await?;
        // A tenant can write any volume's name into a claim.
        match storage::volume_name(&claim) {
            Some(volume) if storage::is_reserved_for(&*self.volume(volume).await?, &claim) => {
                Ok(volume.to_owned())
            }
            _ => refuse(format!(
                "claim {namespace}/{name} is not bound, so it has no data to move"
            )),
        }
    }

    async fn try_request(
        &self,
        request: &MoveVolumeRequest,
        rehearsal: &mut Rehearsal,
    ) -> Result<MoveVolumeResponse, MoveError> {
        let name = self.resolve(request).await?;
        let volume = self.volume(&name).await?;
        let Some(node) = storage::local_node(&volume) else {
            return refuse(format!("volume {name} is not of the built-in class"));
        };
        let mut response = MoveVolumeResponse {
            volume: name.clone(),
            node: node.to_owned(),
            status: volume
                .annotation(MOVE_FAILURE)
                .unwrap_or_default()
                .to_owned(),
            ..MoveVolumeResponse::default()
        };
        let mut record = Move {
            id: hex::encode(rand::random::<[u8; 8]>()),
            from: node.to_owned(),
            to: request.to.clone(),
            volumes: vec![name.clone()],
            phase: Phase::Copying,
            status: "starting".to_owned(),
            force: request.force,
            disable_eviction: request.disable_eviction,
        };
        let first = match (request.action(), self.move_of(&volume).await?) {
            (Command::Adopt, _) if request.to != node => {
                self.check_adoption(&name, &record).await?;
                record.phase = Phase::Switched;
                Some(volume)
            }
            (_, Some(own)) => {
                let first = self.volume(own.volumes.first().unwrap_or(&name)).await?;
                let (first, stored) = match Move::of(&first)? {
                    Some(stored) if stored.id == own.id => (first, stored),
                    _ if volume_move::is_moving(&volume) => (volume, own),
                    _ => {
                        return Err(Status::new(Reason::Conflict, "the move has just ended").into());
                    }
                };
                record = amend(stored.clone(), request)?;
                (record != stored).then_some(first)
            }
            (Command::Start, None) if request.to != node => {
                let mut group = Box::pin(self.group(&name, node, rehearsal)).await?;
                record.volumes = group
                    .volumes
                    .iter()
                    .map(|it| name_of(it).to_owned())
                    .collect();
                let running = group
                    .pods
                    .iter()
                    .filter(|it| it.spec.as_ref().is_some_and(|it| it.node_name.is_some()));
                for pod in running {
                    self.check_replaced(&record, pod).await?;
                    response.pods.push(object_key(&pod.metadata));
                }
                let is_retired = !request.retired_volumes.is_empty();
                let chosen = self.choose(&mut group, &record, is_retired, rehearsal);
                (record.to, response.impact) = Box::pin(chosen).await?;
                Some(Box::new(group.volumes.swap_remove(0)))
            }
            (_, None) => return Ok(response),
        };
        if let Some(first) = first.filter(|_| !request.dry_run) {
            self.write(&first, recording(&first, &record)).await?;
        }
        Ok(MoveVolumeResponse {
            from: record.from,
            to: record.to,
            volumes: record.volumes,
            status: record.status,
            ..response
        })
    }

    /// A volume is part of a move even before the leader has copied the first volume's record to it.
    async fn move_of(&self, volume: &PersistentVolume) -> Result<Option<Move>, MoveError> {
        if let Some(own) = Move::of(volume)? {
            return Ok(Some(own));
        }
        let (all, _) = self.client.list(None, &ListParams::default()).await?;
        let mut records = all.iter().filter_map(|it| {
            Move::of(it)
                .ok()?
                .filter(|record| record.volumes.first() == it.metadata.name.as_ref())
        });
        Ok(records.find(|it| it.volumes.iter().any(|name| name == name_of(volume))))
    }

    async fn group(
        &self,
        name: &str,
        node: &str,
        rehearsal: &mut Rehearsal,
    ) -> Result<Group, MoveError> {
        let all = ListParams::default();
        let (mut others, _) = self.client.list::<PersistentVolume>(None, &all).await?;
        for volume in &mut others {
            if let Some(to) = rehearsal.moved.get(name_of(volume)) {
                *volume = relocated(volume, to);
            }
        }
        let own = |it: &mut PersistentVolume| {
            name_of(it) == name && storage::local_node(it) == Some(node)
        };
        let volumes: Vec<_> = others.extract_if(.., own).collect();
        let changed = || MoveError::Interrupted(format!("volume {name} has just changed"));
        let (mut pods, mut templates) = (Vec::new(), Vec::new());
        if let Some((namespace, _)) = claim_of(volumes.first().ok_or_else(changed)?) {
            pods = self.pods_on(node, Some(namespace)).await?;
            pods.extend(self.pods_on("", Some(namespace)).await?);
            let all: Vec<_> = volumes.iter().chain(&others).collect();
            templates = Box::pin(workloads::list(&self.client, Some(namespace), &all)).await?;
        }
        let (classes, _) = self.client.list(None, &all).await?;
        let mut group = Group {
            volumes,
            pods: Vec::new(),
            workloads: Vec::new(),
            others,
            classes,
        };
        group.close(node, pods, templates);
        // Two requests for volumes of one pod then compete for the same record.
        group.volumes.order_by(|a, b| name_of(a).cmp(name_of(b)));
        for volume in &group.volumes {
            let state = if volume.is_deleting() {
                "is being deleted"
            } else if volume_move::is_moving(volume) {
                "is already being moved"
            } else if snapshot::is_unpopulated(volume)
                || volume.annotation(RESTORE_REQUESTED) == Some("true")
            {
                "is still waiting for its data"
            } else if group.pods.iter().any(|pod| is_ephemeral(pod, volume)) {
                "is ephemeral, so it ends with its pod"
            } else {
                continue;
            };
            return refuse(format!("volume {} {state}", name_of(volume)));
        }
        Ok(group)
    }

    /// The requested node, or else the fitting one with the most unreserved space, and the workloads that it strands.
    async fn choose(
        &self,
        group: &mut Group,
        record: &Move,
        is_retired: bool,
        rehearsal: &mut Rehearsal,
    ) -> Result<(String, Vec<String>), MoveError> {
        let (mut nodes, _) = self
            .client
            .list::<Node>(None, &ListParams::default())
            .await?;
        nodes.order_by_cached_key(|it| Reverse(group.unreserved(it)));
        let (mut used, mut reasons) = (0_u64, Vec::new());
        for volume in &record.volumes {
            let report = self
                .call(&record.from, Action::Inspect, volume, record)
                .await?;
            if let Some(obstacle) = report.obstacle {
                let from = &record.from;
                return refuse(format!("in volume {volume} on node {from}, {obstacle}"));
            }
            used = used.saturating_add(report.used);
        }
        let simulation = match rehearsal.simulation.take() {
            Some(simulation) => simulation,
            None => self.scheduler.simulate(&self.client).await?,
        };
        let simulation = &mut **rehearsal.simulation.insert(simulation);
        let from = nodes.extract_if(.., |node| object_key(&node.metadata) == record.from);
        let gone = || MoveError::Refused(format!("node {} does not exist", record.from));
        group.leave(simulation, &from.last().ok_or_else(gone)?, is_retired);
        nodes.retain(|node| record.to.is_empty() || object_key(&node.metadata) == record.to);
        // `force` accepts a stranded workload only if every node strands one.
        for may_strand in [false, true]
            .into_iter()
            .take(1 + usize::from(record.force))
        {
            reasons.clear();
            for node in &nodes {
                let name = object_key(&node.metadata);
                let needed = used.saturating_add(rehearsal.bytes.get(&name).copied().unwrap_or(0));
                let doubt = group.doubt(node).filter(|_| record.to.is_empty());
                let reason = match (group.arrive(simulation, node), doubt) {
                    (Err(reason), _) => reason,
                    (_, Some(doubt)) => format!("node {name} {doubt}"),
                    (Ok(lost), _) if !lost.is_empty() && !may_strand => strands(&name, &lost),
                    (Ok(lost), _) => match self.check_disk(&name, record, needed).await {
                        Ok(()) => {
                            rehearsal.bytes.insert(name.clone(), needed);
                            let lines = lost.iter().map(|line| format!("strands {line}"));
                            return Ok((name, lines.collect()));
                        }
                        Err(error) => error.to_string(),
                    },
                };
                group.undo(simulation);
                reasons.push(reason);
            }
        }
        reasons.truncate(10);
        refuse(match (&*record.to, reasons.is_empty()) {
            ("", true) => "the cluster has no other node".to_owned(),
            (to, true) => format!("node {to} does not exist"),
            (_, false) => reasons.join("; "),
        })
    }

    async fn check_disk(&self, node: &str, record: &Move, used: u64) -> Result<(), MoveError> {
        for volume in &record.volumes {
            let report = self.call(node, Action::Inspect, volume, record).await?;
            if report.has_data {
                return refuse(format!(
                    "node {node} already has data of volume {volume}, which may be newer: use it with --adopt, or remove it there"
                ));
            } else if report.free < used {
                let (free, used) = (bytes(report.free), bytes(used));
                return refuse(format!(
                    "node {node} has {free} free above its eviction threshold, and the files take {used}"
                ));
            }
        }
        Ok(())
    }

    /// Only one node may have data that pods can use.
    async fn check_adoption(&self, volume: &str, record: &Move) -> Result<(), MoveError> {
        let Move { from, to, .. } = record;
        if !self
            .call(to, Action::Inspect, volume, record)
            .await?
            .has_data
        {
            return refuse(format!("node {to} has no data of volume {volume} to adopt"));
        }
        if self.node(from).await?.is_none() {
            return Ok(());
        }
        match self.call(from, Action::Inspect, volume, record).await {
            Ok(report) if report.has_data => refuse(format!(
                "node {from} has data of volume {volume} too: to give that up, stop its pods and rename its directory"
            )),
            Ok(_) => Ok(()),
            Err(error) => refuse(format!(
                "{error}; if node {from} is permanently lost, delete its Node first"
            )),
        }
    }
}

/// Applies a request to a move in flight.
fn amend(mut record: Move, request: &MoveVolumeRequest) -> Result<Move, MoveError> {
    let to = &record.to;
    match (request.action(), record.phase) {
        (Command::Status, _) | (Command::Cancel, Phase::Cancelled) => {}
        (Command::Cancel, Phase::Switched) => {
            return refuse(format!(
                "the volume already belongs to node {to}: move it back instead"
            ));
        }
        (Command::Cancel, _) => {
            record.phase = Phase::Cancelled;
            "an administrator cancelled the move".clone_into(&mut record.status);
        }
        _ if !request.to.is_empty() && request.to != *to => {
            return refuse(format!(
                "the volume is being moved to node {to}: wait for that, or end it with --cancel"
            ));
        }
        _ => {
            record.force |= request.force;
            record.disable_eviction |= request.disable_eviction;
        }
    }
    Ok(record)
}
