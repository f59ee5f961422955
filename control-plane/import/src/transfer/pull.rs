//! Has the new cluster pull the images of what runs, before anything is stopped. That also shortens the downtime.
//!
//! A pull pod names a command that no image has, so nothing of the workload runs.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ContainerStatus;
use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::references::{self, Use};
use serde_json::{Value, json};

use super::Run;
use super::copy::hash;
use crate::assess::Assessment;
use crate::cluster::Cluster;
use crate::error::{ImportError, Result};
use crate::inventory::Item;
use crate::object::{self, ACCOUNT, IMPORT_ID, SECRET, name, namespace, subject};
use crate::placement::Consumer;
use crate::report::{Sheet, Verdict};

/// A node runs only so many pods.
const BATCH: usize = 16;
const FAILURES: [&str; 4] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
    "ErrImageNeverPull",
];

/// A workload's pull pod, with copies of its pull Secrets: the originals may change until the stop.
struct Pull {
    workload: String,
    pod: Object,
    secrets: Vec<Object>,
}

/// The `imagePullSecrets` of a workload or a ServiceAccount.
fn pull_secrets(object: &Item) -> Vec<&str> {
    let references = object.references().into_iter();
    references
        .filter(|secret| secret.usage == Use::ImagePull)
        .map(|secret| secret.name)
        .collect()
}

/// `None` while it is pulled.
fn outcome(status: &ContainerStatus) -> Option<Result<(), String>> {
    let state = status.state.as_ref()?;
    let Some(waiting) = &state.waiting else {
        return (state.running.is_some() || state.terminated.is_some()).then_some(Ok(()));
    };
    match waiting.reason.as_deref().unwrap_or_default() {
        reason if FAILURES.contains(&reason) => Some(Err(format!(
            "{}: {}",
            status.image,
            waiting.message.as_deref().unwrap_or(reason)
        ))),
        reason => reason.ends_with("Error").then_some(Ok(())),
    }
}

impl Run<'_> {
    fn pull(&self, workload: &Item, assessment: &Assessment<'_>) -> Pull {
        let (home, objects) = (namespace(workload), assessment.objects);
        let own_name = |what: &str| {
            format!(
                "pintle-{}-{}",
                self.id,
                hash(&format!("{}/{what}", subject(workload)))
            )
        };
        let mut names = pull_secrets(workload);
        if names.is_empty() {
            let account = objects.find(ACCOUNT, home, references::account(workload.pod_spec()));
            names = account.map_or_default(pull_secrets);
        }
        let copy = |secret: &Item| {
            let mut copy = object::new("v1", "Secret", home, &own_name(name(secret)));
            copy.set_label(IMPORT_ID, &self.id);
            for field in ["type", "data"] {
                copy.set_path(&[field], secret.0.get(field).cloned().unwrap_or_default());
            }
            copy
        };
        let secrets: Vec<_> = names
            .iter()
            .filter_map(|name| objects.find(SECRET, home, name))
            .map(copy)
            .collect();
        let containers = workload.pod_spec().all_containers().enumerate().map(|(index, container)| json!({
            "name": format!("c{index}"), "image": container.image, "imagePullPolicy": container.image_pull_policy, "command": ["/pintle-import/absent"],
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        }));
        let placed = Consumer::new(workload, &self.choices.nodes)
            .pod
            .spec
            .unwrap_or_default();
        let mut pod = object::new("v1", "Pod", home, &own_name(""));
        pod.set_label(IMPORT_ID, &self.id);
        pod.set_label("sidecar.istio.io/inject", "false");
        pod.set_annotation("linkerd.io/inject", "disabled");
        let spec = json!({
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false, "enableServiceLinks": false,
            "nodeName": placed.node_name, "nodeSelector": placed.node_selector, "tolerations": placed.tolerations,
            "affinity": {"nodeAffinity": placed.affinity.and_then(|affinity| affinity.node_affinity)},
            "securityContext": {"runAsNonRoot": true, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}},
            "imagePullSecrets": secrets.iter().map(|secret| json!({"name": name(secret)})).collect::<Value>(),
            "containers": containers.collect::<Value>(),
        });
        pod.set_path(&["spec"], object::pruned(spec));
        Pull {
            workload: subject(workload),
            pod,
            secrets,
        }
    }

    async fn run_pulls(&self, new: &Cluster, pulls: &[Pull], sheet: &mut Sheet) -> Result<()> {
        let mut pending = Vec::new();
        for pull in pulls {
            for secret in &pull.secrets {
                new.create(secret, false).await?;
            }
            match self.create_pod(new, &pull.pod).await {
                Err(error) if error.code() == Some(403) => {
                    let reason = pintle_util::error::chain(&error);
                    sheet.block(
                        &pull.workload,
                        format!(
                            "it is not known whether the new cluster can pull its images: {reason}"
                        ),
                    );
                }
                other => pending.push(other.map(|()| pull)?),
            }
        }
        for pull in pending {
            let is_pending = async || {
                let live = new.item(&pull.pod).await?.unwrap_or_default();
                let status = live.pod().and_then(|pod| pod.status.as_ref());
                let statuses = status
                    .into_iter()
                    .flat_map(|status| status.container_statuses.iter().flatten());
                let outcomes: Vec<_> = statuses.filter_map(outcome).collect();
                let left = live.pod_spec().containers.len() - outcomes.len();
                if let Some(failure) = outcomes.into_iter().find_map(Result::err) {
                    sheet.block(
                        &pull.workload,
                        format!("the new cluster cannot pull {failure}"),
                    );
                    return Ok(None);
                }
                Ok((left > 0).then(|| {
                    format!(
                        "{left} left; see {}, or pass --waive {}",
                        subject(&pull.pod),
                        pull.workload
                    )
                }))
            };
            self.wait(&format!("the images of {}", pull.workload), is_pending)
                .await?;
        }
        Ok(())
    }

    pub(super) async fn pull_images(
        &self,
        new: &Cluster,
        assessment: &Assessment<'_>,
    ) -> Result<()> {
        let mut seen = BTreeSet::new();
        let is_wanted = |workload: &&Item| {
            let images: Vec<_> = workload
                .pod_spec()
                .all_containers()
                .map(|container| container.image.clone())
                .collect();
            workload.defines_pods()
                && workload.ready() > 0
                && !self.choices.waives(&subject(workload))
                && seen.insert((namespace(workload).to_owned(), images))
        };
        let workloads = assessment.moving().filter(is_wanted);
        let pulls: Vec<_> = workloads
            .map(|workload| self.pull(workload, assessment))
            .collect();
        let mut sheet = Sheet::default();
        if !pulls.is_empty() {
            self.say("pulling the images in the new cluster");
        }
        for batch in pulls.chunks(BATCH) {
            let pulled = Box::pin(self.run_pulls(new, batch, &mut sheet)).await;
            for secret in batch.iter().flat_map(|pull| &pull.secrets) {
                new.delete(secret).await?;
            }
            pulled.and(self.clean(new).await)?;
        }
        let report = sheet.report();
        if report.verdict == Verdict::Blocked {
            self.say(report.to_string());
            return Err(ImportError::Blocked);
        }
        Ok(())
    }
}
