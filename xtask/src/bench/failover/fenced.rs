//! A machine with a StatefulSet's pod loses power, with fencing on.

use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::{Machine, Wait};

use crate::bench::Figure;
use crate::bench::web::{NODES, STATEFUL_SETS, Tools, WORKER, Web};

const TARGET_SECONDS: f64 = 45.0;
const WORKLOAD: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [VICTIM]}]}
      containers: [{name: main, image: 'busybox:1.36', command: [sleep, 1d]}]
";

pub(super) fn figures(tools: &Tools, rounds: u8) -> Result<Vec<Figure>> {
    let mut all = Vec::new();
    for (subject, is_leader) in [("a fenced worker", false), ("the fenced leader", true)] {
        let mut samples = Vec::new();
        for round in 1..=rounds {
            println!("failover: StatefulSet on {subject}, round {round}");
            samples.push(measure(tools, is_leader)?.as_secs_f64());
        }
        let name = format!("StatefulSet on {subject}: runs again");
        all.push(Figure {
            aim: Some(TARGET_SECONDS),
            ..Figure::new(&name, "s", samples)
        });
    }
    Ok(all)
}

/// From the power loss until the pod runs on another node.
fn measure(tools: &Tools, is_leader: bool) -> Result<Duration> {
    let mut web = Web::new(tools)?;
    let watchdogs = web.machines().map(Machine::watchdog);
    let watchdogs = watchdogs.collect::<Result<Vec<_>>>()?;
    web.start_pintle(|at| {
        watchdogs[at].config() + if at == WORKER { "" } else { "fencing: true" }
    })?;
    let victim = if is_leader {
        web.cluster.leader()?
    } else {
        WORKER
    };
    let survivor = usize::from(victim == 0);
    web.create(STATEFUL_SETS, &WORKLOAD.replace("VICTIM", NODES[victim]))?;
    let path = "/api/v1/namespaces/default/pods/db-0";
    let runs_on = |web: &Web<'_>| -> Result<String> {
        let pod = web.api(survivor)?.get(path)?;
        ensure!(pod["status"]["phase"] == "Running", "it does not run");
        Ok(pod["spec"]["nodeName"]
            .as_str()
            .unwrap_or_default()
            .to_owned())
    };
    Wait::default().retry("an armed node with the pod", || {
        let status = web.cluster.nodes[victim].pintle(&["status"])?;
        ensure!(
            runs_on(&web)? == NODES[victim] && status.contains("3 witnesses respond"),
            status
        );
        Ok(())
    })?;
    let cut = super::cut_power(&web.cluster, victim)?;
    let wait = Wait::up_to(Duration::from_mins(2)).every(Duration::from_millis(250));
    wait.until("the pod to move", || {
        runs_on(&web).is_ok_and(|it| it != NODES[victim])
    })?;
    Ok(cut.elapsed())
}
