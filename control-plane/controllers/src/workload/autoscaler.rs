//! The HorizontalPodAutoscaler controller.
//!
//! Watches: HorizontalPodAutoscalers. Reads, once a period for each: the target's scale, its pods and its metrics.
//! Changes: the target's scale and the autoscaler's status. Who reacts next: the target's controller.
//!
//! Each autoscaler has a task that owns its history, so a slow adapter delays only the autoscalers that read from it,
//! and no timer runs while there is none. [`metrics`] reads; [`replicas`], [`behavior`] and [`plan`] are pure.
//!
//! Only the condition `ScaledToZero` tells an idle target from one that a user has paused. It is stored before the
//! target is scaled to zero, so a change of leader between the two writes cannot leave the target paused.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler as Hpa, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus,
};
use pintle_client::{
    Client, EventRecorder, Informer, InformerEvent, PodView, from_object, object_key, to_object,
};
use pintle_kube_types::access::prelude::*;

use pintle_kube_types::{GroupVersionResource, LabelSelector, Status};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::behavior::History;
use self::metrics::Source;
use self::plan::{Report, Rescale, is_scaled_to_zero};
use self::replicas::{Tolerance, Workload};
use self::selectors::Selectors;
use crate::runtime::clock::Clock;
use crate::runtime::harness::Host;
use crate::runtime::objects;
use crate::runtime::selection;

mod behavior;
mod metrics;
mod plan;
mod replicas;
mod selectors;
#[cfg(test)]
mod tests;

const NAME: &str = "horizontal-pod-autoscaler";
/// Attempts of a write that conflicts.
const ATTEMPTS: usize = 5;
/// A new leader starts the autoscalers this far apart, so that they do not reach the adapters all at once.
const STAGGER: Duration = Duration::from_millis(10);

/// The controller; see the module documentation.
pub(crate) struct Autoscalers {
    client: Client,
    pods: Informer<PodView>,
    selectors: Selectors,
    recorder: EventRecorder,
    clock: Clock,
    period: Duration,
}

/// The task of one autoscaler.
struct Worker {
    latest: watch::Sender<Arc<Hpa>>,
    _running: DropGuard,
}

/// The scaled object.
struct Target {
    gvr: GroupVersionResource,
    scale: Scale,
}

impl Autoscalers {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, period: Duration) {
        let client = host.client(NAME);
        let this = Arc::new(Self {
            pods: client.informer(),
            selectors: Selectors::default(),
            recorder: host.recorder(NAME, NAME),
            clock: host.clock(),
            period,
            client,
        });
        host.spawn(this.supervise());
    }

    async fn supervise(self: Arc<Self>) {
        self.pods.synced().await;
        let mut events = self.client.informer::<Hpa>().subscribe();
        let mut workers: HashMap<String, Worker> = HashMap::new();
        let mut stagger = Some(Duration::ZERO);
        while let Some(event) = events.next().await {
            match event {
                InformerEvent::Synced => stagger = None,
                InformerEvent::Deleted(hpa) => self.stop(&mut workers, &hpa),
                InformerEvent::Added(hpa) | InformerEvent::Updated { new: hpa, .. } => {
                    let key = object_key(&hpa.metadata);
                    if workers.get(&key).is_some_and(|it| it.update(&hpa)) {
                        continue;
                    }
                    self.stop(&mut workers, &hpa);
                    self.selectors.add(&hpa.metadata);
                    let delay = stagger.unwrap_or_default();
                    stagger = stagger.map(|it| {
                        let next = Some(it + STAGGER).filter(|it| *it < self.period);
                        next.unwrap_or_default()
                    });
                    let (latest, receiver) = watch::channel(hpa);
                    let (work, stop) =
                        (self.clone().work(receiver, delay), CancellationToken::new());
                    pintle_supervisor::spawn(
                        stop.clone().run_until_cancelled_owned(work).map(drop),
                    );
                    workers.insert(
                        key,
                        Worker {
                            latest,
                            _running: stop.drop_guard(),
                        },
                    );
                }
            }
        }
    }

    fn stop(&self, workers: &mut HashMap<String, Worker>, hpa: &Hpa) {
        if workers.remove(&object_key(&hpa.metadata)).is_some() {
            self.selectors.remove(&hpa.metadata);
        }
    }

    /// Syncs once a period, and at once when the spec changes.
    async fn work(self: Arc<Self>, mut latest: watch::Receiver<Arc<Hpa>>, delay: Duration) {
        tokio::time::sleep(delay).await;
        let mut history = History::default();
        let mut written: Option<Arc<Hpa>> = None;
        loop {
            let cached = latest.borrow_and_update().clone();
            let revision = objects::revision(&cached.metadata);
            let newer = written.filter(|it| {
                it.metadata.uid == cached.metadata.uid && objects::revision(&it.metadata) > revision
            });
            let hpa = newer.clone().unwrap_or(cached);
            // Boxed, so that a waiting task is small.
            let sync = Box::pin(self.sync(&hpa, &mut history));
            let synced = pintle_supervisor::contain(&object_key(&hpa.metadata), sync).await;
            written = synced.ok().flatten().or(newer);
            if let Ok(Err(_)) = tokio::time::timeout(self.period, latest.changed()).await {
                return;
            }
        }
    }

    /// Returns the autoscaler if it has written or read a newer revision.
    async fn sync(&self, hpa: &Hpa, history: &mut History) -> Option<Arc<Hpa>> {
        let spec = &hpa.spec;
        let mut report = Report::new(hpa.status.clone().unwrap_or_default(), self.clock.now());
        report.status.observed_generation = hpa.metadata.generation;
        let mut written = None;
        match self.target(hpa.namespace(), spec).await {
            Err(error) => {
                self.selectors.set(&hpa.metadata, None);
                report.failed_to_get_scale(&error);
            }
            Ok(target) => {
                let current = target.replicas();
                history.begin(current, Instant::now());
                if let Some(rescale) = self.decide(hpa, spec, &target, history, &mut report).await {
                    let result = async {
                        if rescale.replicas == 0 {
                            written = Some(Arc::new(self.announce_zero(hpa, &mut report).await?));
                        }
                        self.rescale(target, rescale.replicas).await
                    };
                    let result = result.await;
                    if result.is_ok() {
                        history.scaled(rescale.replicas - current, Instant::now());
                    }
                    report.rescaled(&rescale, result);
                }
            }
        }
        let record = |type_: &str, reason: &str, message: String| {
            let regarding = objects::reference(hpa);
            self.recorder.record(regarding, type_, reason, message);
        };
        for (type_, reason, message) in report.events {
            record(type_, reason, message);
        }
        let latest = written.as_deref().unwrap_or(hpa);
        if latest.status.as_ref() == Some(&report.status) {
            return written;
        }
        match self.write_status(latest, report.status).await {
            Ok(written) => Some(Arc::new(written)),
            Err(error) if error.is_not_found() => None,
            Err(error) => {
                record("Warning", "FailedUpdateStatus", error.to_string());
                written
            }
        }
    }

    /// Stores `ScaledToZero`. If the target then keeps its replicas, the next sync clears the condition.
    async fn announce_zero(&self, hpa: &Hpa, report: &mut Report) -> Result<Hpa, Status> {
        report.set_scaled_to_zero(true);
        let mut new = hpa.clone();
        new.status = Some(report.status.clone());
        // Not repeated after a conflict: the spec may no longer allow zero.
        let written = self.client.update_status(&new).await;
        written.inspect_err(|_| report.set_scaled_to_zero(false))
    }

    async fn decide(
        &self,
        hpa: &Hpa,
        spec: &HorizontalPodAutoscalerSpec,
        target: &Target,
        history: &mut History,
        report: &mut Report,
    ) -> Option<Rescale> {
        let namespace = hpa.namespace();
        let current = target.replicas();
        report.got_scale(current);
        if current == 0 && !is_scaled_to_zero(hpa.status.as_ref()) {
            report.disabled();
            return None;
        }
        if let Some(rescale) = Rescale::to_bounds(spec, current) {
            return Some(rescale);
        }
        let status = target.scale.status.clone().unwrap_or_default();
        let text = status.selector.unwrap_or_default();
        let selector = report.parse_selector(&text);
        self.selectors.set(&hpa.metadata, selector.clone());
        let selector = selector?;
        let selecting = self
            .selectors
            .selecting(namespace, &self.selected(namespace, &selector));
        if selecting.len() > 1 {
            report.ambiguous(&text, &selecting);
            return None;
        }
        let sources: Vec<Source<'_>> = spec
            .metrics
            .iter()
            .flatten()
            .filter_map(Source::of)
            .collect();
        let reads = sources.iter();
        let readings = join_all(reads.map(|it| it.read(&self.client, namespace, &text))).await;
        // After the metrics, so that a pod that has just appeared counts as missing from them.
        let pods = self.selected(namespace, &selector);
        let workload = Workload {
            namespace,
            pods: &pods,
            replicas: current,
            status_replicas: status.replicas,
            tolerance: Tolerance::of(spec),
            now: self.clock.now(),
        };
        let proposals = sources.iter().zip(readings);
        let proposals = proposals.map(|(source, reading)| workload.propose(source, reading));
        report.recommend(spec, current, proposals.collect(), history, Instant::now())
    }

    fn selected(&self, namespace: &str, selector: &LabelSelector) -> Vec<Arc<PodView>> {
        let required = selectors::required_labels(selector);
        let mut pods = selection::pods(&self.pods, namespace, required);
        pods.retain(|pod| selector.matches_labels(pod.metadata.labels.as_ref()));
        pods
    }

    /// As in Kubernetes, the version in the reference is ignored: the first one that has a scale is used.
    async fn target(
        &self,
        namespace: &str,
        spec: &HorizontalPodAutoscalerSpec,
    ) -> Result<Target, Status> {
        let reference = &spec.scale_target_ref;
        let mut first_error = None;
        for gvr in metrics::mappings(&self.client, reference)? {
            match self.scale(&gvr, namespace, &reference.name).await {
                Ok(scale) => return Ok(Target { gvr, scale }),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(Status::no_such_resource))
    }

    async fn scale(
        &self,
        gvr: &GroupVersionResource,
        namespace: &str,
        name: &str,
    ) -> Result<Scale, Status> {
        let read = self
            .client
            .dyn_get_subresource(gvr, Some(namespace), name, "scale");
        let scale = read.await?;
        // The client drops the namespace for a cluster-scoped kind, which a namespace's users must not scale.
        if scale.namespace() != Some(namespace) {
            return Err(Status::not_found(&gvr.group_resource(), name));
        }
        from_object(&scale)
    }

    async fn rescale(&self, target: Target, replicas: i32) -> Result<(), Status> {
        let Target { gvr, mut scale } = target;
        let metadata = scale.metadata.clone();
        let (namespace, name) = (metadata.namespace(), metadata.name());
        let mut attempts = 1..ATTEMPTS;
        loop {
            scale.spec.get_or_insert_default().replicas = Some(replicas);
            let body = to_object(&scale)?;
            let write = self
                .client
                .dyn_update(&gvr, Some(namespace), name, Some("scale"), body);
            match write.await {
                Err(error) if error.is_conflict() && attempts.next().is_some() => {}
                result => return result.map(drop),
            }
            scale = self.scale(&gvr, namespace, name).await?;
        }
    }

    async fn write_status(
        &self,
        hpa: &Hpa,
        status: HorizontalPodAutoscalerStatus,
    ) -> Result<Hpa, Status> {
        let metadata = &hpa.metadata;
        let mut new = hpa.clone();
        new.status = Some(status);
        let mut attempts = 1..ATTEMPTS;
        loop {
            match self.client.update_status(&new).await {
                Err(error) if error.is_conflict() && attempts.next().is_some() => {}
                result => return result,
            }
            let (namespace, name) = (metadata.namespace.as_deref(), metadata.name());
            let live = self.client.get::<Hpa>(namespace, name).await?;
            // The status was derived from a stale copy, and would undo that condition.
            if is_scaled_to_zero(live.status.as_ref()) != is_scaled_to_zero(hpa.status.as_ref()) {
                return Ok(live);
            }
            new.metadata = live.metadata;
            // The status must not reach a successor of the same name.
            new.metadata.uid.clone_from(&metadata.uid);
        }
    }
}

impl Worker {
    /// Hands the task a newer revision of its autoscaler; false if it is another object of the same name.
    fn update(&self, hpa: &Arc<Hpa>) -> bool {
        if self.latest.borrow().metadata.uid != hpa.metadata.uid {
            return false;
        }
        self.latest
            .send_if_modified(|known| std::mem::replace(known, hpa.clone()).spec != hpa.spec);
        true
    }
}

impl Target {
    fn replicas(&self) -> i32 {
        let spec = self.scale.spec.as_ref();
        spec.and_then(|spec| spec.replicas).unwrap_or(0)
    }
}
