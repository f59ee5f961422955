//! Lost nodes.

use pintle_kube_types::storage::{LOCAL_CREATED, LOCAL_DRIVER, LOCAL_NODE};
use pintle_rest::fake::Fake;
use serde_json::{Value, json};

use super::{
    A_MINUTE_AGO, A_MOMENT_AGO, Pod, YESTERDAY, ask, cluster, event, expect, owner, problem,
};
use crate::why::{Code, Step, Verdict};

/// The node `n2`, which was armed with the witnesses `a` and `b`.
fn node(ready: &str, fence: &Value, report: &Value) -> String {
    let witnesses = ["a", "b"].map(|name| json!({"name": name, "address": "192.0.2.1"}));
    let record = json!({"ticket": 5, "boot": 9, "witnesses": witnesses, "fence": fence});
    let annotations = json!({"pintle.io/fencing": record.to_string(), "pintle.io/fencing-report": report.to_string()});
    let mut conditions = vec![json!({"type": "Ready", "status": ready})];
    conditions.extend((ready != "True").then(|| {
        json!({"type": "Unreachable", "status": "True", "message": "no response to a", "lastTransitionTime": "2026-01-01T11:59:04Z"})
    }));
    let status = json!({"nodeInfo": {"bootID": ""}, "conditions": conditions});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n2", "annotations": annotations}, "status": status}).to_string()
}

fn armed() -> Value {
    json!({"boot": 9, "ticket": 5, "timeoutSeconds": 15})
}

#[test]
fn a_fenced_node_has_a_timeline_and_a_command_for_each_volume_with_a_backup() {
    let volume = |name: &str, node: &str, saved: Option<&str>| {
        let saved = saved.map(|it| json!({"time": it}).to_string());
        let annotations = json!({"local.pintle.io/node": node, crate::why::storage::LAST_BACKUP: saved.unwrap_or_default()});
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name, "annotations": annotations},
            "spec": {"claimRef": {"namespace": "shop", "name": name}}, "status": {"phase": "Bound"}})
        .to_string()
    };
    let mut fence = json!({"lastContact": A_MINUTE_AGO, "fenced": "2026-01-01T11:59:39Z"});
    let fake = cluster(&[
        &node("Unknown", &fence, &armed()),
        &volume("db", "n2", Some(YESTERDAY)),
        &volume("cache", "n2", None),
        &volume("other", "n1", None),
    ]);
    let steps = [
        "2026-01-01T11:59:00Z (60s ago): a fencing witness last heard",
        "2026-01-01T11:59:04Z (56s ago): its endpoints were marked not ready: no response to a",
        "2026-01-01T11:59:39Z (21s ago): it was fenced",
        "2 built-in volumes",
        "shop/cache has no backup",
        "pintle backup restore latest --namespace shop --claim db --node n1",
    ];
    let text = problem(
        &fake,
        "node/n2",
        &[Code::NodeLost, Code::VolumeOnLostNode],
        &steps,
    );
    assert!(steps.map(|it| text.find(it)).is_sorted(), "{text}");

    fence["returned"] = A_MOMENT_AGO.into();
    let fake = cluster(&[&node("True", &fence, &armed())]);
    let parts = ["returned 2s ago", steps[2]];
    expect(
        &fake,
        "node/n2",
        Verdict::Healthy,
        &[Code::NodeReturned],
        &parts,
    );
}

#[test]
fn a_lost_node_says_why_it_is_not_fenced() {
    let metadata = owner("StatefulSet", "db");
    let pod = Pod {
        metadata: &metadata,
        spec: "nodeName: n2,",
        container: "",
    };
    let pod = pod.with_status("db-0", "phase: Running");
    let blocked = event(
        "node-n2",
        "FencingBlocked",
        "its witness b does not respond",
    );
    let busy = json!({"boot": 9, "problem": "/dev/watchdog is in use"});
    for (report, expected) in [
        (armed(), "once a, b all testify to 39s"),
        (busy, "was not armed: /dev/watchdog is in use"),
    ] {
        let fake = cluster(&[&node("Unknown", &Value::Null, &report), &pod, &blocked]);
        let parts = [
            expected,
            "have not left it: default/db-0",
            "witness b does not respond",
        ];
        problem(&fake, "node/n2", &[Code::NodeLost], &parts);
    }
}

/// A StatefulSet with `whenScaled: Delete` and the ordinals 5 to 7, of which 6 is on the lost node.
fn database(template: &Value) -> Fake {
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {"replicas": 3, "ordinals": {"start": 5}, "template": {"spec": template},
            "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
            "volumeClaimTemplates": [{"metadata": {"name": "v"}}]}});
    let fake = cluster(&[&node("Unknown", &Value::Null, &armed()), &set.to_string()]);
    for (name, node) in [("db-5", "n1"), ("db-6", "n2"), ("db-7", "n1")] {
        let annotations = json!({LOCAL_NODE: node, LOCAL_CREATED: "true",
            crate::why::storage::LAST_BACKUP: json!({"time": YESTERDAY}).to_string()});
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name, "annotations": annotations},
            "spec": {"persistentVolumeReclaimPolicy": "Delete", "csi": {"driver": LOCAL_DRIVER},
                "claimRef": {"namespace": "default", "name": format!("v-{name}")}},
            "status": {"phase": "Bound"}});
        fake.apply(&volume.to_string());
        let metadata = &owner("StatefulSet", "db");
        let spec = &format!(
            "nodeName: {node}, volumes: [{{name: v, persistentVolumeClaim: {{claimName: v-{name}}}}}],"
        );
        fake.apply(
            &Pod {
                metadata,
                spec,
                container: "",
            }
            .with_status(name, "phase: Running"),
        );
    }
    fake
}

fn steps(fake: &Fake, cause: usize) -> Vec<Step> {
    ask(fake, "node/n2").causes.remove(cause).next
}

#[test]
fn the_steps_of_a_restore_keep_the_other_replicas_claims_and_name_the_loss_first() {
    let steps = steps(&database(&json!({})), 1);
    let first = steps
        .iter()
        .find(|it| it.command.is_some() || !it.loss.is_empty())
        .unwrap();
    assert!(first.command.is_none() && first.requires.is_some());
    assert!(
        matches!(&first.loss[..], [it] if it.starts_with("destroys volume db-6")),
        "{first:?}"
    );
    assert!(
        steps
            .iter()
            .any(|it| it.text.contains("that stop: default/db-7)"))
    );
    let commands: Vec<_> = steps.iter().filter_map(|it| it.command.as_ref()).collect();
    let expected = [
        [r#""replicas":1"#, r#""whenScaled":"Retain""#],
        ["metadata.name=db-6,spec.nodeName=n2", "--force"],
        [
            "volumeName}=db-6",
            "&& kubectl delete persistentvolumeclaim/v-db-6",
        ],
        ["pintle backup restore", "--claim v-db-6 --node n1"],
        [r#""replicas":3"#, r#""whenScaled":"Delete""#],
    ];
    assert_eq!(commands.len(), expected.len(), "{commands:?}");
    for (command, parts) in commands.iter().zip(expected) {
        assert!(parts.iter().all(|it| command.contains(it)), "{command}");
    }
}

#[test]
fn a_restored_replica_does_not_take_the_node_of_a_healthy_one() {
    let apart = json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "kubernetes.io/hostname"}]});
    let fake = database(&json!({"affinity": {"podAntiAffinity": apart}}));
    let codes = [Code::NodeLost, Code::VolumeOnLostNode];
    problem(
        &fake,
        "node/n2",
        &codes,
        &["First add a node", "--node NODE"],
    );
    fake.apply(&super::node("n3", "", "True"));
    problem(&fake, "node/n2", &codes, &["--node n3"]);
}

#[test]
fn advice_names_its_losses_and_fails_closed() {
    let fake = database(&json!({}));
    fake.apply(
        &Pod {
            spec: "nodeName: n2,",
            ..super::POD
        }
        .with_status("bare", "phase: Running"),
    );
    let parts = ["! destroys pod default/bare", "! strands pod default/db-6"];
    problem(&fake, "pod/db-6", &[Code::NodeLost], &parts);
    fake.refuse("/pods", 403);
    assert!(steps(&fake, 0)[1].loss[0].starts_with("not checked"));
    assert!(steps(&fake, 1).iter().all(|it| it.command.is_none()));
}

#[test]
fn a_second_machine_with_the_name_of_a_ready_node_is_a_note() {
    let fake = cluster(&[&event("node-n1", "DuplicateNode", "a copy connected")]);
    super::noted(
        &fake,
        "node/n1",
        &[Code::DuplicateNode],
        &["a copy connected"],
    );
}

#[test]
fn the_service_of_one_replica_leads_to_the_lost_node_and_not_to_its_selector() {
    let fake = database(&json!({}));
    fake.apply("{apiVersion: v1, kind: Service, metadata: {name: db-6}, spec: {selector: {statefulset.kubernetes.io/pod-name: db-6}}}");
    let text = ask(&fake, "service/db-6").to_string();
    assert!(
        text.contains("NodeLost") && !text.contains("spec.selector"),
        "{text}"
    );
}
