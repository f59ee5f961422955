//! Endpoints that change while nodes and servers of two releases exchange them, as patches or as whole slices.

use std::net::SocketAddr;

use super::Release;
use super::rolling::Builds;
use crate::harness::node::{Node, PATIENCE, lan};
use crate::traffic::pages;

/// A node keeps its endpoints while it restarts, so a deleted pod serves for longer than that takes.
const ROLLING: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: rolling}
spec:
  replicas: 8
  minReadySeconds: 1
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector: {matchLabels: {app: rolling}}
  template:
    metadata: {labels: {app: rolling}}
    spec:
      terminationGracePeriodSeconds: 60
      containers:
      - name: main
        image: nginx:1.27
        readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 10}
        lifecycle: {preStop: {sleep: {seconds: 30}}}
---
apiVersion: v1
kind: Service
metadata: {name: rolling}
spec:
  selector: {app: rolling}
  ports: [{port: 80}]
";

/// Replaces all pods, and returns whether that ended in time. The server may restart meanwhile.
fn roll(server: &Node, timeout: &str) -> bool {
    let succeeds = |line: &str| server.try_kubectl(line).status.success();
    succeeds("rollout restart deployment/rolling")
        && succeeds(&format!(
            "rollout status deployment/rolling --timeout={timeout}"
        ))
}

#[test]
#[ignore = "full: needs the last release, and restarts four machines twice"]
fn an_upgrade_and_its_rollback_lose_no_request_while_pods_roll() {
    let Some(lan) = lan() else { return };
    let builds = Builds::after(&Release::Last.binary());
    let (nodes, mut load) = builds.cluster(&lan, "", "");
    let server = &nodes[0];
    server.enter();
    server.apply(ROLLING);
    server.kubectl("rollout status deployment/rolling --timeout=3m");
    let service = server.field("service/rolling", "{.spec.clusterIP}");
    let service = SocketAddr::new(service.parse().unwrap(), 80);
    for node in &nodes {
        let uid = server.field(&format!("pod/load-{}", node.name()), "{.metadata.uid}");
        load.traffic
            .add(node.name(), &node.pod_netns(&uid), pages, service);
    }

    for (command, running) in [("new", "new"), ("--rollback", "old")] {
        let command = format!("{command} --timeout 3m");
        let mut upgrade = builds.upgrade(server, &command).spawn().unwrap();
        while upgrade.try_wait().unwrap().is_none() {
            roll(server, "15s");
        }
        assert!(
            upgrade.wait().unwrap().success(),
            "pintle upgrade {command}"
        );
        builds.assert_all(&nodes, running, "old");
        // A node that missed a change would now dial a pod that is gone.
        assert!(roll(server, "3m"), "the pods did not roll after {command}");
        server.wait_up_to(4 * PATIENCE, "the old pods are gone", |server| {
            server
                .kubectl("get pods -l app=rolling -o name")
                .lines()
                .count()
                == 8
        });
        load.goes_on();
    }
    load.finish(server);
}
