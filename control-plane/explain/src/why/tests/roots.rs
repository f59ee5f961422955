//! Causes behind a pod's own symptom, and the first step for each.

use super::super::{Severity, survey};
use super::repairs::first_step;
use super::workloads::{deployment, member, refused};
use super::*;

const ANTI_AFFINITY: &str =
    "0/1 nodes are available: 1 node(s) didn't match pod anti-affinity rules.";
const AFFINITY: &str = "0/1 nodes are available: 1 node(s) didn't match pod affinity rules.";
const NO_CPU: &str = "0/1 nodes are available: 1 Insufficient cpu.";
const TAINTED: &str = "0/1 nodes are available: 1 node(s) had untolerated taint(s).";
const STRATEGY: &str = r#"{"maxSurge":0,"maxUnavailable":1}"#;

fn advises_strategy(fake: &Fake, object: &str) -> bool {
    let step = first_step(fake, object);
    step.warning.is_some()
        && step
            .command
            .is_some_and(|command| command.contains(STRATEGY))
}

/// A ready pod of Deployment `web`'s earlier revision.
fn old_pod(pod: Pod<'_>) -> String {
    let metadata = &member("ReplicaSet", "web-0").replace("'1'", "'0'");
    Pod { metadata, ..pod }.ready("old")
}

fn cpu(amount: &str) -> String {
    format!("resources: {{requests: {{cpu: '{amount}'}}}},")
}

#[test]
fn an_old_pod_is_stopped_first_only_if_the_new_one_fits_in_its_place() {
    let metadata = &member("ReplicaSet", "web-1");
    let apart = "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
        [{topologyKey: disk, labelSelector: {}}]}},";
    let beside = &*apart.replace("podAntiAffinity", "podAffinity").replace(
        "labelSelector: {}",
        "labelSelector: {matchLabels: {app: db}}",
    );
    let port = "ports: [{hostPort: 80}],";
    let taken =
        "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.";
    let (most, all, too_much) = (&*cpu("1500m"), &*cpu("2"), &*cpu("3"));
    let elsewhere = "nodeSelector: {disk: ssd},";
    for ([old_spec, old], [spec, container], message, is_remedy) in [
        ([apart, ""], [apart, ""], ANTI_AFFINITY, true),
        (["", port], ["", port], taken, true),
        (["", most], ["", all], NO_CPU, true),
        (["", most], ["", too_much], NO_CPU, false),
        (["", ""], [apart, ""], ANTI_AFFINITY, true),
        (["", ""], [beside, ""], AFFINITY, false),
        (["", most], [elsewhere, most], NO_CPU, false),
    ] {
        let new = Pod {
            metadata,
            spec,
            container,
        }
        .unschedulable("new", message);
        let old = old_pod(Pod {
            spec: old_spec,
            container: old,
            ..POD
        });
        let fake = cluster(&[&deployment(1, 0, ""), &old, &new]);
        for object in ["deploy/web", "pod/new"] {
            assert_eq!(advises_strategy(&fake, object), is_remedy, "{new}");
        }
        // The pod is not a surge, or the strategy stops old pods already.
        fake.apply(&deployment(2, 0, ""));
        assert!(!advises_strategy(&fake, "pod/new"));
        let strategy = "spec: {strategy: {rollingUpdate: {maxUnavailable: 1}}, ";
        fake.apply(&deployment(1, 0, "").replacen("spec: {", strategy, 1));
        assert!(!advises_strategy(&fake, "pod/new"));
    }
}

#[test]
fn a_quota_is_raised_last() {
    let quota = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: q},
        spec: {hard: {requests.cpu: '1'}}, status: {used: {requests.cpu: '1'}}}";
    let old = old_pod(Pod {
        container: &cpu("1"),
        ..POD
    });
    for (requested, is_remedy) in [(1, true), (2, false)] {
        let message = format!(
            "exceeded quota: q, requested: requests.cpu={requested}, used: requests.cpu=1, limited: requests.cpu=1"
        );
        let set = refused(&message).replace(
            "name: web-1",
            "name: web-1, labels: {pod-template-hash: '1'}",
        );
        let fake = cluster(&[&set, quota, &old]);
        assert_eq!(advises_strategy(&fake, "deploy/web"), is_remedy);
        assert!(
            first_step(&fake, "deploy/web")
                .command
                .unwrap()
                .contains("deployment/web")
        );
    }
}

#[test]
fn a_volume_that_is_attached_for_the_old_pod_holds_up_the_rollout() {
    let spec = "volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],";
    let metadata = &member("ReplicaSet", "web-1");
    let new = Pod {
        metadata,
        spec,
        ..POD
    }
    .waiting("new", "ContainerCreating", "");
    let old = old_pod(Pod { spec, ..POD }).replace("n1", "n2");
    let failure = event("pod-new", "FailedAttachVolume", "Multi-Attach error");
    for (mode, is_remedy) in [("ReadWriteOnce", true), ("ReadWriteMany", false)] {
        let claim = format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data}}, status: {{phase: Bound, accessModes: [{mode}]}}}}"
        );
        let fake = cluster(&[&deployment(1, 0, ""), &old, &new, &claim, &failure]);
        assert_eq!(advises_strategy(&fake, "pod/new"), is_remedy);
    }
}

fn under_pressure(condition: &str, taint: &str) -> String {
    let spec = format!("taints: [{{key: node.kubernetes.io/{taint}, effect: NoSchedule}}]");
    let conditions = format!(
        "conditions: [{{type: {condition}, status: 'True', lastTransitionTime: '{A_MINUTE_AGO}'}}, "
    );
    node("n1", &spec, "True").replace("conditions: [", &conditions)
}

fn evicted(name: &str, resource: &str, used: &str) -> String {
    let status = format!(
        "phase: Failed, reason: Evicted, message: 'The node was low on resource: {resource}. Threshold quantity: 64Mi, \
         available: 8Mi. Container app was using {used}, request is 0, has larger consumption of {resource}.'"
    );
    Pod {
        spec: "nodeName: n1,",
        ..POD
    }
    .with_status(name, &status)
}

/// The code of each problem of the cluster, with the number of objects that it affects.
fn problems(fake: &Fake) -> Vec<(Code, usize)> {
    let report = survey(fake, "", NOW.parse().unwrap()).now_or_never();
    let mut causes = report.unwrap().unwrap().causes;
    causes.retain(|root| root.cause.severity == Severity::Problem);
    causes
        .iter()
        .map(|root| (root.cause.code, root.affects.len()))
        .collect()
}

#[test]
fn the_pressure_of_a_node_is_listed_once_with_its_victims() {
    for (condition, taint, resource) in [
        ("DiskPressure", "disk-pressure", "ephemeral-storage"),
        ("MemoryPressure", "memory-pressure", "memory"),
        ("PIDPressure", "pid-pressure", "pids"),
    ] {
        let rejected = format!(
            "phase: Failed, reason: Evicted, message: 'Pod was rejected: The node had condition: [{condition}].'"
        );
        let fake = cluster(&[
            &under_pressure(condition, taint),
            &evicted("idle", resource, "96Ki"),
            &Pod {
                spec: "nodeName: n1,",
                ..POD
            }
            .with_status("late", &rejected),
            &POD.unschedulable("new", TAINTED),
        ]);
        assert_eq!(problems(&fake), [(Code::NodePressure, 4)]);

        // Neither a pod that took the resource nor one of an earlier shortage is its victim.
        fake.apply(&evicted("large", resource, "200Mi"));
        fake.apply(&evicted("earlier", resource, "96Ki").replace(A_MINUTE_AGO, YESTERDAY));
        problem(
            &fake,
            "pod/large",
            &[Code::Evicted],
            &["Request what the pod"],
        );
        let text = problem(&fake, "pod/earlier", &[Code::Evicted], &[]);
        assert!(!text.contains("Request what the pod"), "{text}");
    }
}

#[test]
fn a_closed_node_is_the_root_only_for_pods_that_would_run_on_it() {
    let lost = "taints: [{key: node.kubernetes.io/unreachable, effect: NoSchedule}]";
    for (closed, code) in [
        (
            node("n1", "unschedulable: true", "True"),
            Code::NodeCordoned,
        ),
        (node("n1", lost, "Unknown"), Code::NodeLost),
    ] {
        let [one, two] = ["one", "two"].map(|name| POD.unschedulable(name, TAINTED));
        let fake = cluster(&[&closed, &one, &two]);
        let listed: Vec<_> = problems(&fake).into_iter().map(|(code, _)| code).collect();
        assert_eq!(listed, [code]);
        problem(&fake, "pod/one", &[code], &["pod/one → node/n1"]);

        let large = Pod {
            container: &cpu("3"),
            ..POD
        };
        fake.apply(&large.unschedulable("large", TAINTED));
        problem(&fake, "pod/large", &[Code::Unschedulable], &[]);

        let spec = "volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],";
        fake.apply(&Pod { spec, ..POD }.unschedulable("tied", TAINTED));
        fake.apply("{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {volumeName: v}, status: {phase: Bound}}");
        for (holder, code) in [("n1", code), ("n2", Code::Unschedulable)] {
            fake.apply(&format!(
                "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: v}}, spec: {{nodeAffinity: {{required:
                  {{nodeSelectorTerms: [{{matchFields: [{{key: metadata.name, operator: In, values: [{holder}]}}]}}]}}}}}}}}"
            ));
            problem(&fake, "pod/tied", &[code], &[]);
        }
        fake.apply(
            "{apiVersion: v1, kind: PersistentVolume, metadata: {name: v, annotations: {local.pintle.io/node: n1}},
              spec: {csi: {driver: local.pintle.io, volumeHandle: v}, nodeAffinity: {required:
              {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: [n1]}]}]}}}}",
        );
        let text = problem(&fake, "pod/tied", &[code], &[]);
        let offers_move = text.contains("pintle volume move pv/v --to NODE");
        assert_eq!(offers_move, code == Code::NodeCordoned, "{text}");
    }
}

#[test]
fn a_deleted_claim_of_any_replica_is_noted_and_its_volume_is_retained_first() {
    let metadata = &member("StatefulSet", "db");
    let fake = cluster(&[
        "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {replicas: 2, selector: {matchLabels: {app: web}}},
          status: {replicas: 2, updatedReplicas: 2, availableReplicas: 2}}",
        "{apiVersion: v1, kind: PersistentVolume, metadata: {name: v}, spec: {persistentVolumeReclaimPolicy: Delete}}",
    ]);
    for name in ["db-0", "db-1"] {
        let spec =
            &format!("volumes: [{{name: v, persistentVolumeClaim: {{claimName: data-{name}}}}}],");
        fake.apply(
            &Pod {
                metadata,
                spec,
                ..POD
            }
            .ready(name),
        );
    }
    healthy(&fake, "sts/db", &[]);
    fake.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, spec: {{volumeName: v}},
          metadata: {{name: data-db-1, deletionTimestamp: '{YESTERDAY}', finalizers: [kubernetes.io/pvc-protection]}}}}"
    ));
    let parts = [
        "claim data-db-1 is being deleted",
        "its data are deleted with the claim",
    ];
    noted(&fake, "sts/db", &[Code::Terminating], &parts);
    for object in ["sts/db", "pod/db-1", "pvc/data-db-1"] {
        let step = first_step(&fake, object);
        assert!(step.loss.is_empty() && step.command.unwrap().contains("Retain"));
    }
    assert_eq!(problems(&fake), [(Code::Finalizer, 1)]);
}

#[test]
fn what_a_running_pod_needs_for_its_next_start_is_noted() {
    for (spec, kind, code) in [
        (
            "volumes: [{name: v, configMap: {name: a}}],",
            "ConfigMap",
            Code::ConfigMapMissing,
        ),
        (
            "volumes: [{name: v, secret: {secretName: a}}],",
            "Secret",
            Code::SecretMissing,
        ),
        (
            "serviceAccountName: a,",
            "ServiceAccount",
            Code::ServiceAccountMissing,
        ),
    ] {
        let container = "volumeMounts: [{name: v}],";
        let fake = cluster(&[&Pod {
            spec,
            container,
            ..POD
        }
        .ready("p")]);
        noted(&fake, "pod/p", &[code], &["cannot start again"]);
        fake.apply(&format!(
            "{{apiVersion: v1, kind: {kind}, metadata: {{name: a}}}}"
        ));
        healthy(&fake, "pod/p", &[]);
    }
}

fn service(spec: &str) -> String {
    format!("{{apiVersion: v1, kind: Service, metadata: {{name: web}}, spec: {{{spec}}}}}")
}

fn slice(ports: &str) -> String {
    format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, endpoints: [{{addresses: [10.0.0.1]}}], ports: [{ports}],
          metadata: {{name: web-a, labels: {{kubernetes.io/service-name: web}}}}}}"
    )
}

#[test]
fn each_port_of_a_service_needs_an_endpoint() {
    let fake = cluster(&[&service(
        "ports: [{name: a, port: 80}, {name: b, port: 81}]",
    )]);
    for ports in [
        "{name: a}",
        "{name: a}, {name: c}",
        "{name: a}, {name: b, protocol: UDP}",
    ] {
        fake.apply(&slice(ports));
        problem(
            &fake,
            "svc/web",
            &[Code::NoEndpoints],
            &["port 81 has no endpoint"],
        );
    }
    fake.apply(&slice("{name: a}, {name: b, protocol: TCP}"));
    healthy(&fake, "svc/web", &[]);

    // Only a pod that crashes has the second port.
    fake.apply(&service(
        "selector: {app: web}, ports: [{port: 80, targetPort: a}, {port: 81, targetPort: b}]",
    ));
    let [a, b] = [
        "ports: [{name: a, containerPort: 80}],",
        "ports: [{name: b, containerPort: 81}],",
    ]
    .map(|container| Pod {
        metadata: "labels: {app: web},",
        container,
        ..POD
    });
    fake.apply(&a.ready("a"));
    fake.apply(&b.crashing("b", 1, "Error"));
    problem(&fake, "svc/web", &[Code::CrashLoop], &[]);
}

#[test]
fn the_port_of_an_ingress_needs_an_endpoint() {
    let ingress = |backend: &str| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: shop}}, spec: {{defaultBackend: {backend}}},
              status: {{loadBalancer: {{ingress: [{{ip: 192.0.2.1}}]}}}}}}"
        )
    };
    let pod = Pod {
        metadata: "labels: {app: web},",
        ..POD
    };
    let fake = cluster(&[
        &ingress("{service: {name: web, port: {number: 80}}}"),
        &pod.ready("p"),
        &slice("{name: a}"),
    ]);
    fake.serve(
        "/api/v1/nodes/n1/proxy/sockets",
        r#"{"tcp":["0.0.0.0:8080"],"udp":["0.0.0.0:80"]}"#,
    );
    for (spec, code) in [
        (
            "clusterIP: None, selector: {app: web}, ports: [{port: 80}]",
            Code::WrongTargetPort,
        ),
        ("clusterIP: None, ports: [{port: 80}]", Code::NoEndpoints),
        (
            "selector: {app: web}, ports: [{port: 80, protocol: UDP}]",
            Code::BackendMissing,
        ),
    ] {
        fake.apply(&service(spec));
        healthy(&fake, "svc/web", &[]);
        problem(
            &fake,
            "ingress/shop",
            &[code],
            &["ingress/shop → service/web"],
        );
    }
    fake.apply(&service(
        "clusterIP: None, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]",
    ));
    healthy(&fake, "ingress/shop", &[]);
    fake.refuse("proxy", 503);
    expect(&fake, "ingress/shop", Verdict::Unknown, &[], &[]);
    fake.refuse("proxy", 403);
    let warning = "could not observe the ports that pod/p listens on";
    noted(&fake, "ingress/shop", &[], &[warning]);
    for (backend, verdict) in [
        ("null", Verdict::Healthy),
        ("{resource: {kind: Bucket, name: a}}", Verdict::Unknown),
    ] {
        fake.apply(&ingress(backend));
        let parts = ["where default/shop sends requests", "only its controller"];
        expect(&fake, "ingress/shop", verdict, &[], &parts);
    }
}

#[test]
fn the_nodes_addresses_are_offered_second_and_with_the_manuals_warning() {
    let fake = cluster(&[
        "{apiVersion: config.pintle.io/v1alpha1, kind: ClusterConfig, metadata: {name: cluster}, spec: {}}",
        "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: shop}}",
        &service("type: LoadBalancer"),
        &slice(""),
    ]);
    let manual = include_str!("../../../../../docs/load-balancers.md");
    let manual = manual.replace("**", "").replace('\n', " ");
    for object in ["svc/web", "ingress/shop"] {
        let answer = ask(&fake, object);
        let [first, second, ..] = &answer.causes[0].next[..] else {
            panic!("{answer}");
        };
        assert!(first.text.contains("loadBalancerRanges") && first.warning.is_none());
        assert!(
            second
                .command
                .as_ref()
                .unwrap()
                .contains("loadBalancerNodeAddresses")
        );
        let warning = second.warning.as_ref().unwrap();
        assert!(
            manual.contains(&warning.replace("can then", "can")),
            "{warning}"
        );
        assert!(answer.to_string().contains(&format!("warning: {warning}")));
    }
}
