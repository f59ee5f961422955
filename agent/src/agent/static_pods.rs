//! Runs the two tasks of static pods, and reports their problems in the log, as Events and in `pintle status`.

use std::sync::Arc;

use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_view::{Clock, ClusterState, View};
use tokio::sync::watch;

use crate::config::AgentConfig;
use crate::static_pod::directory::Directory;
use crate::static_pod::mirror::Mirrors;

/// Their current problems, one line each.
#[derive(Clone, Debug, Default)]
pub(super) struct StaticPods {
    manifests: watch::Sender<Vec<String>>,
    mirrors: watch::Sender<Vec<String>>,
}

impl StaticPods {
    /// Returns once the static pods are in the node's state, so that nothing takes one that runs for deleted.
    pub(super) async fn start(
        &self,
        config: Arc<AgentConfig>,
        view: View,
        mirrors: Mirrors,
        supervisor: &Supervisor,
    ) {
        let mut scanned = self.manifests.subscribe();
        let state = (self.clone(), config, view, mirrors);
        let component = supervisor.component("node/static-pods");
        component.restart_with(state, |mut state| async move {
            let (problems, config, view, mirrors) = &mut *state;
            tokio::select! {
                ended = follow(config.clone(), &view.state, &problems.manifests) => ended,
                () = mirrors.run(&problems.mirrors) => Ok(()),
                () = report(view, &problems.manifests, "InvalidStaticPod") => Ok(()),
                () = report(view, &problems.mirrors, "FailedMirrorPod") => Ok(()),
            }
        });
        let shutdown = supervisor.shutdown();
        shutdown.run_until_cancelled(scanned.changed()).await;
    }

    pub(super) fn checks(&self) -> Vec<Check> {
        let Self { manifests, mirrors } = self;
        let hints = [
            (
                manifests,
                "fix or remove the file; a pod that it declared before keeps running",
            ),
            (
                mirrors,
                "the pod runs, and kubectl shows it once the API accepts its mirror pod",
            ),
        ];
        let mut checks = Vec::new();
        for (problems, hint) in hints {
            checks.extend(problems.borrow().iter().map(|detail| Check {
                component: "node".to_owned(),
                name: "static pods".to_owned(),
                health: Health::Degraded.into(),
                detail: detail.clone(),
                hint: hint.to_owned(),
            }));
        }
        checks
    }
}

/// Ends only if a scan panics.
async fn follow(
    config: Arc<AgentConfig>,
    state: &ClusterState,
    problems: &watch::Sender<Vec<String>>,
) -> Result<(), tokio::task::JoinError> {
    let open = tokio::task::spawn_blocking(move || {
        let (path, node) = (config.static_pod_path.clone(), config.node_name.clone());
        Directory::open(path, node, &config.pods_dir())
    });
    let mut directory = open.await?;
    loop {
        let scan;
        let busy = pintle_supervisor::busy();
        let read = move || (directory.scan(Clock::system().now()), directory);
        (scan, directory) = tokio::task::spawn_blocking(read).await?;
        state.set_static_pods(scan.pods);
        problems.send_replace(scan.problems);
        drop(busy);
        directory.changed().await;
    }
}

/// Reports each problem when it appears.
async fn report(view: &View, problems: &watch::Sender<Vec<String>>, reason: &str) {
    let (mut problems, mut known) = (problems.subscribe(), Vec::new());
    loop {
        let current = problems.borrow_and_update().clone();
        for problem in current.iter().filter(|it| !known.contains(*it)) {
            tracing::warn!("static pods: {problem}");
            view.warn(reason, problem.clone());
        }
        known = current;
        if problems.changed().await.is_err() {
            return;
        }
    }
}
