//! The leader is killed at a CronJob's tick, in the middle of a Job and of a StatefulSet rollout.

use std::collections::BTreeSet;

use jiff::Timestamp;
use nix::sys::signal::Signal;

use crate::harness::node::{DEMO_IMAGES, Node, Start as _, cluster, lan};
use crate::servers::members;

/// The Job takes at least 20 seconds. The rollout reaches its last pod after at least 15.
const WORKLOADS: &str = r"
apiVersion: batch/v1
kind: Job
metadata: {name: work}
spec:
  suspend: true
  completions: 20
  parallelism: 2
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: 'busybox:1.36', command: [sleep, '2']}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: tick}
spec:
  schedule: '* * * * *'
  successfulJobsHistoryLimit: 20
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: main, image: 'busybox:1.36', command: [sleep, '1']}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 3
  minReadySeconds: 9
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: 'nginx:1.27'}]
";

fn now() -> i64 {
    Timestamp::now().as_second()
}

/// The position of the running leader, according to `asked`.
fn leader(asked: &Node, servers: &[Node]) -> usize {
    let mut found = None;
    asked.wait("a leader", |asked| {
        let members = members(asked);
        found = servers.iter().zip(1_u8..).position(|(server, number)| {
            let address = format!("198.18.0.{number}:2380");
            server.is_running()
                && members
                    .iter()
                    .any(|member| member["leader"] == true && member["address"] == address)
        });
        found.is_some()
    });
    found.unwrap()
}

/// One field of each selected pod, in the order of names.
fn pods(server: &Node, selector: &str, field: &str) -> Vec<String> {
    server.fields(
        &format!("pods -l {selector}"),
        &format!("{{.items[*].{field}}}"),
    )
}

fn creation_times(server: &Node, selector: &str) -> Vec<i64> {
    let times = pods(server, selector, "metadata.creationTimestamp");
    times
        .iter()
        .map(|time| time.parse::<Timestamp>().unwrap().as_second())
        .collect()
}

fn is_rolled_out(server: &Node, image: &str) -> bool {
    pods(server, "app=db", "spec.containers[0].image") == [image; 3]
        && server.field("statefulset/db", "{.status.availableReplicas}") == "3"
}

/// Exactly `completions` pods succeeded, and each pod is counted once. A pod that was starting on the
/// killed server may have failed.
fn assert_completes(server: &Node, name: &str, completions: usize) {
    let (job, selector) = (format!("job/{name}"), format!("job-name={name}"));
    server.wait(&format!("{job} is complete"), |server| {
        !server.field(&job, "{.status.completionTime}").is_empty()
    });
    let phases = pods(server, &selector, "status.phase");
    let succeeded = phases.iter().filter(|phase| *phase == "Succeeded").count();
    assert_eq!(succeeded, completions, "{job}: {phases:?}");
    let counted = ["{.status.succeeded}", "{.status.failed}"]
        .map(|path| server.field(&job, path).parse::<usize>().unwrap_or(0));
    assert_eq!(counted, [succeeded, phases.len() - succeeded], "{job}");
    assert!(pods(server, &selector, "metadata.finalizers").is_empty());
}

#[test]
#[ignore = "full: waits for a CronJob's minute"]
fn killing_the_leader_loses_no_completion_and_doubles_no_run_or_ordinal() {
    let Some(lan) = lan() else { return };
    let mut servers = cluster(&lan).servers(3).import(&DEMO_IMAGES).up_all();
    let first = &servers[0];
    first.apply(WORKLOADS);
    first.wait("the StatefulSet is available", |first| {
        is_rolled_out(first, "nginx:1.27")
    });
    let mut uids: BTreeSet<String> = pods(first, "app=db", "metadata.uid").into_iter().collect();

    first.wait("the end of a minute", |_| (51..54).contains(&(now() % 60)));
    let tick = (now() / 60 + 1) * 60;
    first.kubectl("set image statefulset/db main=nginx:1.28");
    first.kubectl(r#"patch job/work -p {"spec":{"suspend":false}}"#);
    first.wait("the first replaced pod", |first| {
        uids.extend(pods(first, "app=db", "metadata.uid"));
        uids.len() > 3
    });
    let killed = leader(first, &servers);
    first.wait("the tick", |_| now() >= tick);
    servers[killed].signal(Signal::SIGKILL);
    let killed_at = now();

    let run = format!("tick-{}", tick / 60);
    let survivor = &servers[(killed + 1) % 3];
    leader(survivor, &servers);
    let scheduled = Timestamp::from_second(tick).unwrap().to_string();
    survivor.wait_field("cronjob/tick", "{.status.lastScheduleTime}", &scheduled);
    // The killed server is a node too, and its pods need their agent.
    servers[killed].enter();
    servers[killed].up();

    let server = &servers[(killed + 1) % 3];
    server.enter();
    server.wait("the rollout is complete", |server| {
        uids.extend(pods(server, "app=db", "metadata.uid"));
        is_rolled_out(server, "nginx:1.28")
    });
    assert_eq!(
        pods(server, "app=db", "metadata.name"),
        ["db-0", "db-1", "db-2"]
    );
    assert_eq!(uids.len(), 6, "each ordinal is replaced once");
    let times = creation_times(server, "app=db");
    assert!(
        times.is_sorted_by(|lower, higher| lower > higher),
        "highest ordinal first: {times:?}"
    );
    assert_completes(server, "work", 20);
    assert_completes(server, &run, 1);
    for selector in ["app=db", "job-name=work"] {
        let times = creation_times(server, selector);
        let before = times.iter().filter(|time| **time <= killed_at).count();
        assert!(
            (1..times.len()).contains(&before),
            "{selector} was not in progress at {killed_at}: {times:?}"
        );
    }
}
