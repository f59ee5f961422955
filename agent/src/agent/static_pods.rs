//! Runs the two tasks of static pods, and reports their problems in the log, as Events and in `pintle status`.

use pintle_proto::admin::{Check, Health};
use tokio::sync::watch;

use super::{Agent, Inner};
use crate::clock::Clock;
use crate::static_pod::directory::Directory;
use crate::static_pod::mirror::Mirrors;
use crate::status::StatusPublisher;
use crate::supervisor::{Kind, Supervisor};

/// The current problems, one line each.
#[derive(Debug, Default)]
pub(super) struct Problems {
    manifests: watch::Sender<Vec<String>>,
    mirrors: watch::Sender<Vec<String>>,
}

impl Agent {
    /// Returns once the static pods are in the node's state, so that nothing takes one that runs for deleted.
    pub(super) async fn start_static_pods(
        &self,
        status: &StatusPublisher,
        supervisor: &Supervisor,
    ) {
        let (inner, shutdown) = (self.inner.clone(), supervisor.shutdown());
        let mut scanned = inner.static_problems.manifests.subscribe();
        let mirrors = Mirrors::new(inner.state.clone(), inner.session.clone(), status.clone());
        supervisor.spawn("static pods", Kind::Essential, async move {
            let problems = &inner.static_problems;
            let tasks = async {
                tokio::select! {
                    _ = follow(&inner) => {}
                    () = mirrors.run(&problems.mirrors) => {}
                    () = report(&inner, &problems.manifests, "InvalidStaticPod") => {}
                    () = report(&inner, &problems.mirrors, "FailedMirrorPod") => {}
                }
            };
            shutdown.run_until_cancelled(Box::pin(tasks)).await;
        });
        supervisor
            .shutdown()
            .run_until_cancelled(scanned.changed())
            .await;
    }

    pub(super) fn static_pod_checks(&self) -> Vec<Check> {
        let Problems { manifests, mirrors } = &self.inner.static_problems;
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
async fn follow(inner: &Inner) -> Result<(), tokio::task::JoinError> {
    let config = inner.config.clone();
    let open = tokio::task::spawn_blocking(move || {
        let (path, node) = (config.static_pod_path.clone(), config.node_name.clone());
        Directory::open(path, node, &config.pods_dir())
    });
    let mut directory = open.await?;
    loop {
        let scan;
        let read = move || (directory.scan(Clock::system().now()), directory);
        (scan, directory) = tokio::task::spawn_blocking(read).await?;
        inner.state.set_static_pods(scan.pods);
        inner.static_problems.manifests.send_replace(scan.problems);
        directory.changed().await;
    }
}

/// Reports each problem when it appears.
async fn report(inner: &Inner, problems: &watch::Sender<Vec<String>>, reason: &str) {
    let (mut problems, mut known) = (problems.subscribe(), Vec::new());
    loop {
        let current = problems.borrow_and_update().clone();
        for problem in current.iter().filter(|it| !known.contains(*it)) {
            tracing::warn!("static pods: {problem}");
            let node = inner.state.node();
            inner
                .events
                .node(node.as_deref(), true, reason, problem.clone());
        }
        known = current;
        if problems.changed().await.is_err() {
            return;
        }
    }
}
