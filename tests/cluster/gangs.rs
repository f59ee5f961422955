//! Two gangs that each need 60 % of a two-node cluster.

use crate::harness::node::{Node, Start as _, cluster, lan};
use crate::joining::says;

/// Three pods that run until `/done` exists.
fn job(name: &str, memory: &str) -> String {
    format!(
        "
apiVersion: batch/v1
kind: Job
metadata:
  name: {name}
  annotations: {{scheduling.pintle.io/gang: 'true'}}
spec:
  parallelism: 3
  completions: 3
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, 'until [ -e /done ]; do sleep 0.1; done; sleep 1']
        resources: {{requests: {{memory: '{memory}'}}}}
"
    )
}

fn pods(server: &Node, job: &str, field: &str) -> Vec<String> {
    let path = format!("{{.items[*].{field}}}");
    server.fields(&format!("pods -l job-name={job}"), &path)
}

fn finish(server: &Node, job: &str) {
    for pod in pods(server, job, "metadata.name") {
        server.kubectl(&format!("exec {pod} -- touch /done"));
    }
    server.wait(&format!("{job} is complete"), |server| {
        server.field(&format!("job/{job}"), "{.status.succeeded}") == "3"
    });
}

#[test]
fn two_gangs_of_60_percent_run_one_after_the_other() {
    let Some(lan) = lan() else { return };
    let servers = cluster(&lan).servers(2).busybox().up_all();
    let server = &servers[1];
    let memory = || server.fields("nodes", "{.items[*].status.allocatable.memory}");
    server.wait("two untainted nodes", |server| {
        memory().len() == 2 && server.fields("nodes", "{.items[*].spec.taints}").is_empty()
    });
    // Each pod takes 40 % of a node.
    let allocatable = memory().remove(0);
    let unit = allocatable.trim_start_matches(|it: char| it.is_ascii_digit());
    let tenths = allocatable.trim_end_matches(unit).parse::<u64>().unwrap() * 4;
    let request = format!("{}.{}{unit}", tenths / 10, tenths % 10);
    server.apply(&[job("a", &request), job("b", &request)].join("---"));

    let runs = |job: &str| pods(server, job, "status.phase") == ["Running"; 3];
    server.wait("one gang runs", |_| runs("a") || runs("b"));
    let (first, second) = if runs("a") { ("a", "b") } else { ("b", "a") };
    server.wait("the other says what it waits for", |server| {
        server.kubectl("get podgroups").contains("Unschedulable")
    });
    says(
        &server.kubectl("get podgroups"),
        "only 1 of 3 pods fit: 0/2 nodes are available: 2 Insufficient memory.",
    );
    assert_eq!(pods(server, second, "status.phase"), ["Pending"; 3]);
    assert!(pods(server, second, "spec.nodeName").is_empty());

    finish(server, first);
    server.wait("the other gang runs", |_| runs(second));
    finish(server, second);
}
