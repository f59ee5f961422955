//! The loop around the framework: one task reads informer events between pods, steps the framework
//! and hands its actions to the writer.
//!
//! Watches: the ClusterConfig, Pods, Nodes, Namespaces, PodDisruptionBudgets, and the selectors of Services and
//! controllers. Changes: binds Pods; sets `PodScheduled=False` and `nominatedNodeName` on those that
//! fit nowhere; deletes the victims of preemption; writes the Events `Scheduled`, `FailedScheduling`
//! and `Preempted`. Who reacts next: the node a pod was bound to.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use pintle_client::{Client, UserInfo};
use pintle_metrics::server::SCHEDULING_ALGORITHM;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::SchedulerConfig;
use crate::cluster::Cluster;
use crate::framework::{Framework, Input, Plugin, Policy};
use crate::gang::Batch;
use crate::gang::api::Live;

mod attempt;
mod inputs;
mod requests;
pub(crate) mod simulation;
mod writer;

use inputs::Inputs;
use writer::{Failed, Writer};

/// The loop yields to other tasks after running this long.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// What was cached for pending pods is freed after this long without one.
const CACHE_TTL: Duration = Duration::from_mins(1);

fn plugins(client: &Client) -> Vec<Box<dyn Plugin>> {
    vec![
        Box::new(crate::volumes::Volumes::new(client)),
        Box::new(crate::devices::Devices::new(client)),
    ]
}

fn policy(client: &Client, config: &SchedulerConfig) -> Box<dyn Policy> {
    let api = Live::new(client, &config.scheduler_name);
    Box::new(Batch::new(Box::new(api)))
}

struct Scheduler {
    framework: Framework,
    policy: Option<Box<dyn Policy>>,
    inputs: Inputs,
    writer: Writer,
    yielded: Instant,
}

/// Runs the scheduler until `shutdown`; bindings and evictions that are due are finished.
pub(crate) async fn run(config: SchedulerConfig, shutdown: CancellationToken) {
    let client = config.client.impersonate(UserInfo::scheduler());
    let mut cluster = Cluster::default();
    cluster.plugins = plugins(&client);
    let mut policy = Some(policy(&client, &config));
    let synced = async {
        let _busy = pintle_supervisor::busy();
        let inputs = Inputs::synced(&client).await;
        for plugin in &mut cluster.plugins {
            plugin.synced().await;
        }
        if let Some(policy) = &mut policy {
            policy.synced().await;
        }
        inputs
    };
    let Some(inputs) = shutdown.run_until_cancelled(synced).await else {
        return;
    };
    let mut framework = Framework::new(cluster, rand::random(), Instant::now());
    framework.name.clone_from(&config.scheduler_name);
    framework.quarantine = config.quarantine;
    let mut scheduler = Box::new(Scheduler {
        framework,
        policy,
        inputs,
        writer: Writer::new(client, &config.scheduler_name),
        yielded: Instant::now(),
    });
    shutdown.run_until_cancelled(scheduler.run()).await;
    scheduler.writer.finish().await;
}

impl Scheduler {
    async fn run(&mut self) {
        let mut trim_at = None;
        loop {
            self.read().await;
            let has_capacity = self.writer.has_capacity();
            let began = Instant::now();
            let worked = has_capacity && self.framework.step(self.policy.as_deref_mut());
            let elapsed = began.elapsed();
            self.writer.submit(self.framework.take_actions(), began);
            if worked {
                SCHEDULING_ALGORITHM.with([]).observe(elapsed.as_secs_f64());
                trim_at = Some(self.framework.now + CACHE_TTL);
                continue;
            }
            if trim_at.take_if(|at| *at <= self.framework.now).is_some() {
                self.framework.cluster.trim();
            }
            let due = self.framework.next_deadline().filter(|_| has_capacity);
            self.wait(due.into_iter().chain(trim_at).min()).await;
        }
    }

    async fn tick(&mut self) {
        self.framework.now = Instant::now();
        if self.framework.now - self.yielded >= TIME_SLICE {
            tokio::task::yield_now().await;
            self.yielded = Instant::now();
        }
    }

    /// Applies all that has happened, so that the next pod is placed on the newest state.
    async fn read(&mut self) {
        self.tick().await;
        if let Some(policy) = &mut self.policy {
            policy.refresh(&mut self.framework);
        }
        while let Some(input) = self.inputs.try_next() {
            self.writer.observe(&input);
            self.apply(input);
            self.tick().await;
        }
        for failed in self.writer.collect() {
            self.apply(match failed {
                Failed::Eviction { uid } => Input::EvictionFailed { uid },
                Failed::Binding { pod, error } => match self.inputs.latest(&pod) {
                    Some(pod) => Input::BindFailed { pod, error },
                    None => Input::PodDeleted(pod),
                },
            });
        }
        // After the pods, so that the claims that were created before them are known.
        let mut requeue = false;
        for plugin in &mut self.framework.cluster.plugins {
            requeue |= plugin.refresh();
        }
        if requeue {
            self.apply(Input::Plugin);
        }
    }

    fn apply(&mut self, input: Input) {
        let pod = match &input {
            Input::Pod(pod) => Some(Arc::clone(pod)),
            _ => None,
        };
        let uid = pod.as_ref().and_then(|pod| pod.metadata.uid.as_deref());
        let _suspect = uid.map(|uid| self.framework.quarantine.suspect(uid));
        if uid.is_none_or(|uid| self.framework.quarantine.is_read(uid)) {
            self.framework.apply(input, self.policy.as_deref_mut());
        }
    }

    /// Waits until [`Self::read`] has something to do.
    async fn wait(&mut self, deadline: Option<Instant>) {
        let plugins = self.framework.cluster.plugins.iter_mut();
        let mut sources: Vec<_> = plugins.map(|plugin| plugin.wait()).collect();
        sources.extend(self.policy.as_mut().map(|policy| policy.wait()));
        sources.push(Box::pin(self.inputs.wait()));
        sources.push(Box::pin(self.writer.wait()));
        if let Some(deadline) = deadline {
            sources.push(Box::pin(tokio::time::sleep_until(deadline)));
        }
        select_all(sources).await;
    }
}
