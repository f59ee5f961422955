//! Single pods.

use super::*;

const LOG: &str = "/api/v1/namespaces/default/pods/p/log";

#[test]
fn a_crash_loop_shows_the_log_of_the_run_that_ended() {
    let fake = cluster(&[&POD.crashing("p", 1, "Error")]);
    fake.serve(LOG, "newest run\n");
    fake.serve(&format!("{LOG}?previous=true"), "run before\n");
    problem(
        &fake,
        "pod/p",
        &[Code::CrashLoop],
        &["| newest run", "4 restarts"],
    );

    // Between two crashes it is running and ready.
    let exit = last_exit(1, "Error", A_MOMENT_AGO);
    fake.apply(&POD.bound(
        "p",
        true,
        &format!("restartCount: 5, {}, {exit}", running(A_MOMENT_AGO)),
    ));
    problem(
        &fake,
        "pod/p",
        &[Code::CrashLoop],
        &["| run before", "-c app --previous"],
    );
}

#[test]
fn a_pod_that_has_recovered_is_healthy() {
    for (at, notes) in [(A_MINUTE_AGO, &[Code::Restarted][..]), (YESTERDAY, &[])] {
        let status = format!(
            "restartCount: 5, {}, {}",
            running(at),
            last_exit(1, "Error", at)
        );
        healthy(&cluster(&[&POD.bound("p", true, &status)]), "pod/p", notes);
    }
    healthy(
        &cluster(&[&POD.with_status("p", "phase: Succeeded")]),
        "pod/p",
        &[],
    );
}

#[test]
fn a_sidecar_that_is_stopped_after_the_work_has_not_crashed() {
    let job = Pod {
        spec: "nodeName: n1, restartPolicy: Never, initContainers: [{name: proxy, restartPolicy: Always}],",
        ..POD
    };
    let status =
        "phase: Running, containerStatuses: [{name: app, state: {terminated: {exitCode: 0}}}],
        initContainerStatuses: [{name: proxy, state: {terminated: {exitCode: 143}}}]";
    healthy(&cluster(&[&job.with_status("p", status)]), "pod/p", &[]);
}

#[test]
fn a_log_line_stays_one_line_of_text() {
    let fake = cluster(&[&POD.crashing("p", 1, "Error")]);
    fake.serve(LOG, "\x1b[2Jgone\rover\u{202e}\n");
    let text = problem(&fake, "pod/p", &[Code::CrashLoop], &[r"| \x1b[2Jgone"]);
    assert!(!text.contains(['\x1b', '\r', '\u{202e}']), "{text:?}");
    assert_eq!(
        ask(&fake, "pod/p").causes[0].log,
        ["\x1b[2Jgone\rover\u{202e}"]
    );
}

#[test]
fn an_oom_kill_names_the_limit() {
    let limited = Pod {
        container: "resources: {limits: {memory: 32Mi}},",
        ..POD
    };
    let fake = cluster(&[
        &limited.crashing("p", 137, "OOMKilled"),
        &POD.crashing("q", 137, "OOMKilled"),
    ]);
    problem(
        &fake,
        "pod/p",
        &[Code::OutOfMemory],
        &["its memory limit is 32Mi"],
    );
    problem(
        &fake,
        "pod/q",
        &[Code::OutOfMemory],
        &["the memory of node n1 ran out"],
    );
}

#[test]
fn a_limit_that_the_node_watches_is_explained_by_its_events() {
    let limited = Pod {
        container: "resources: {limits: {memory: 32Mi}},",
        ..POD
    };
    let fake = cluster(&[
        &limited.crashing("killed", 137, "OOMKilled"),
        &event("pod-killed", "OOMKilling", "The node killed it"),
        &limited.ready("reported"),
        &event("pod-reported", "MemoryLimitExceeded", "It keeps running"),
        &limited.bound("restarted", true, &running(NOW)),
        &event("pod-restarted", "MemoryLimitExceeded", "It keeps running"),
    ]);
    problem(
        &fake,
        "pod/killed",
        &[Code::OutOfMemory],
        &["The node killed it"],
    );
    noted(
        &fake,
        "pod/reported",
        &[Code::OutOfMemory],
        &["It keeps running"],
    );
    healthy(&fake, "pod/restarted", &[]);
}

#[test]
fn an_oom_kill_explains_odd_limits() {
    for (container, fact) in [
        (
            "resources: {limits: {memory: '0'}},",
            "it has no memory limit",
        ),
        (
            "resources: {limits: {memory: 512m}},",
            "m means thousandths of a byte",
        ),
    ] {
        let fake = cluster(&[&Pod { container, ..POD }.crashing("p", 137, "OOMKilled")]);
        problem(&fake, "pod/p", &[Code::OutOfMemory], &[fact]);
    }
}

#[test]
fn an_init_container_that_lacked_memory_is_named_without_a_sigkill() {
    for exit in [
        "reason: OOMKilled, exitCode: 0",
        "reason: StartError, exitCode: 128, message: 'container init ran out of memory (memory limit too low?)'",
    ] {
        let pod = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: default}},
              spec: {{nodeName: n1, restartPolicy: Never, containers: [{{name: app}}],
                initContainers: [{{name: init, resources: {{limits: {{memory: 1Mi}}}}}}]}},
              status: {{phase: Failed, initContainerStatuses: [{{name: init, state: {{terminated: {{{exit}}}}}}}]}}}}"
        );
        problem(
            &cluster(&[&pod]),
            "pod/p",
            &[Code::OutOfMemory],
            &["its memory limit is 1Mi"],
        );
    }
}

#[test]
fn only_events_of_this_very_pod_blame_a_probe() {
    let probed = Pod {
        container: "livenessProbe: {httpGet: {path: '/live?token=hidden', port: 80}},",
        ..POD
    };
    let killing = "Container app failed liveness probe, will be restarted";
    let fake = cluster(&[
        &probed.crashing("p", 137, "Error"),
        &event("earlier-p", "Killing", killing),
    ]);
    problem(&fake, "pod/p", &[Code::CrashLoop], &["SIGKILL"]);
    fake.apply(&event("pod-p", "Killing", killing));
    fake.apply(&event(
        "pod-p",
        "Unhealthy",
        "Liveness probe failed: statuscode: 500",
    ));
    let text = problem(
        &fake,
        "pod/p",
        &[Code::LivenessProbe],
        &["statuscode: 500", "GET /live on port 80"],
    );
    assert!(!text.contains("hidden"), "{text}");
}

#[test]
fn a_readiness_probe_fails_only_after_its_threshold() {
    let probed = Pod {
        container: "readinessProbe: {tcpSocket: {port: 81}},",
        ..POD
    };
    let fake = cluster(&[
        &probed.bound("new", false, &running(A_MOMENT_AGO)),
        &probed.bound("old", false, &running(A_MINUTE_AGO)),
    ]);
    fake.serve(
        "/api/v1/nodes/n1/proxy/sockets",
        r#"{"tcp":["0.0.0.0:80"],"udp":[]}"#,
    );
    expect(
        &fake,
        "pod/new",
        Verdict::Progressing,
        &[Code::ReadinessProbe],
        &[],
    );
    problem(
        &fake,
        "pod/old",
        &[Code::ReadinessProbe],
        &["port 81", "0.0.0.0:80"],
    );
}

#[test]
fn a_missing_key_is_explained_without_any_value() {
    let user = Pod {
        container: "env: [{name: PASSWORD, value: hidden}],",
        ..POD
    };
    let waiting = |name, message| user.waiting(name, "CreateContainerConfigError", message);
    let fake = cluster(&[
        &waiting("a", "couldn't find key url in ConfigMap default/settings"),
        &waiting("b", "couldn't find key token in Secret default/login"),
        &waiting("c", "secret \"other\" not found"),
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {uri: hidden}}",
        "{apiVersion: v1, kind: Secret, metadata: {name: login}, data: {user: hidden}}",
    ]);
    let texts = [
        problem(
            &fake,
            "pod/a",
            &[Code::ConfigMapKeyMissing],
            &["has no key url", "its keys: uri"],
        ),
        problem(
            &fake,
            "pod/b",
            &[Code::SecretKeyMissing],
            &["Secret login has no key token"],
        ),
        problem(
            &fake,
            "pod/c",
            &[Code::SecretMissing],
            &["kubectl create secret generic other -n default"],
        ),
    ];
    assert!(!fake.requests().iter().any(|uri| uri.contains("secrets")));
    assert!(!texts.concat().contains("hidden"));
    assert!(
        !serde_json::to_string(&ask(&fake, "secret/login"))
            .unwrap()
            .contains("hidden")
    );
}

#[test]
fn a_config_map_that_exists_now_outweighs_an_event() {
    let user = Pod {
        spec: "volumes: [{name: v, configMap: {name: files}}],",
        container: "volumeMounts: [{name: v}],",
        ..POD
    };
    let fake = cluster(&[
        &user.waiting("p", "ContainerCreating", ""),
        &event(
            "pod-p",
            "FailedMount",
            "MountVolume.SetUp failed for volume \"v\" : configmap \"files\" not found",
        ),
    ]);
    problem(
        &fake,
        "pod/p",
        &[Code::ConfigMapMissing],
        &["volume v needs it"],
    );
    fake.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: files}}");
    expect(&fake, "pod/p", Verdict::Progressing, &[Code::Starting], &[]);
    fake.refuse("configmaps", 403);
    problem(&fake, "pod/p", &[Code::ConfigMapMissing], &["Not checked"]);
}

#[test]
fn each_filter_has_its_nodes() {
    let large = Pod {
        container: "resources: {requests: {cpu: 1500m}},",
        ..POD
    };
    let message = "0/4 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match pod anti-affinity rules, \
        1 node(s) had untolerated taint(s), 1 node(s) were unschedulable. preemption: 0/4 nodes are available: 4 No.";
    let fake = cluster(&[
        &node("n2", "unschedulable: true", "True"),
        &node(
            "n3",
            "taints: [{key: gpu, value: a, effect: NoSchedule}]",
            "True",
        ),
        &node("n4", "", "True"),
        &Pod {
            metadata: "namespace: other,",
            ..large
        }
        .ready("neighbour"),
        &Pod {
            spec: "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
                [{topologyKey: disk, labelSelector: {}, namespaces: [other]}]}},",
            ..large
        }
        .unschedulable("p", message),
    ]);
    let parts = [
        "cordoned: n2 (also: didn't match pod anti-affinity rules)\n",
        "untolerated taint gpu=a:NoSchedule: n3 (also: ",
        "insufficient cpu for a request of 1500m: n1 (500m of 2 left)\n",
        "didn't match pod anti-affinity rules: n4 (topologyKey disk)\n",
    ];
    problem(&fake, "pod/p", &[Code::Unschedulable], &parts);

    // Without the other pods, the two nodes cannot be told apart.
    fake.refuse("/api/v1/pods", 403);
    problem(
        &fake,
        "pod/p",
        &[Code::Unschedulable],
        &["other reasons: n1, n4\n", "Not checked"],
    );
    fake.refuse("/nodes", 403);
    problem(
        &fake,
        "pod/p",
        &[Code::Unschedulable],
        &["1 Insufficient cpu", "nodes is forbidden"],
    );
}

#[test]
fn a_lost_node_outweighs_the_last_status_of_its_pod() {
    let fake = cluster(&[&POD.crashing("p", 1, "Error"), &node("n1", "", "Unknown")]);
    problem(&fake, "pod/p", &[Code::NodeLost], &["pod/p → node/n1"]);
}

#[test]
fn a_node_that_is_behind_explains_a_pod_that_has_not_started() {
    let message = pintle_reason::BEHIND.with([&"20s", &"1.1MiB", &"117.2KiB"]);
    let condition =
        format!("conditions: [{{type: StateBehind, status: 'True', message: '{message}'}}, ");
    let behind = node("n1", "", "True").replace("conditions: [", &condition);
    let bound = Pod {
        spec: "nodeName: n1,",
        ..POD
    };
    let new = bound.with_status("new", "phase: Pending");
    let fake = cluster(&[&behind, &new, &POD.ready("old")]);
    let figures = ["behind on its state for 20s", "1.1MiB", "117.2KiB/s"];
    problem(&fake, "node/n1", &[Code::NodeBehind], &figures);
    problem(
        &fake,
        "pod/new",
        &[Code::NodeBehind, Code::Starting],
        &figures,
    );
    healthy(&fake, "pod/old", &[Code::NodeBehind]);
}

#[test]
fn a_failed_pull_is_explained_with_the_other_nodes_in_mind() {
    use pintle_reason as reason;

    for (peers, advice) in [
        (
            reason::UNCONFIRMED_TAG.text().to_owned(),
            "pintle image share",
        ),
        (reason::PEERS_UNUSED.text().to_owned(), "IfNotPresent"),
        (reason::PEER_DENIED.with([&"n2"]), "the pull Secret"),
        (
            reason::PEER_FAILED.with([&"n2", &"not found"]),
            "node n2 is up",
        ),
    ] {
        let message = reason::PULL_PEERS.with([&"connection refused", &peers]);
        let fake = cluster(&[&POD.waiting("p", "ErrImagePull", &message)]);
        let answer = serde_json::to_value(ask(&fake, "pod/p")).unwrap();
        let cause = &answer["causes"][0];
        assert_eq!(cause["evidence"][1], format!("from other nodes: {peers}"));
        assert!(cause["next"][0].to_string().contains(advice), "{cause}");
        assert!(
            cause["next"][1].to_string().contains("reach the registry"),
            "{cause}"
        );
    }
}

#[test]
fn a_registrys_refusal_is_not_taken_for_an_outage() {
    let message =
        pintle_reason::PULL_REFUSED.with([&"412 Precondition Failed: signature not found"]);
    let fake = cluster(&[&POD.waiting("p", "ErrImagePull", &message)]);
    let answer = serde_json::to_value(ask(&fake, "pod/p")).unwrap();
    let next = answer["causes"][0]["next"].to_string();
    assert!(next.contains("which policy blocks the image"), "{next}");
    assert!(!next.contains("reach the registry"), "{next}");
}

#[test]
fn the_json_has_the_documented_shape() {
    let fake = cluster(&[&POD.waiting("p", "ErrImagePull", "not found")]);
    fake.refuse("events", 403);
    let pod = serde_json::json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let expected = serde_json::json!({
        "object": pod,
        "verdict": "problem",
        "summary": "Running but not ready on node n1",
        "causes": [{
            "code": "ImagePull",
            "severity": "problem",
            "summary": "image web:1 of container app cannot be pulled",
            "chain": [pod],
            "pods": 1,
            "evidence": ["ErrImagePull on node n1: not found"],
            "log": [],
            "next": [{"text": "Correct the image's name or tag (recreate the pod to change it)"}],
        }],
        "notChecked": [{"what": "events", "reason": "/api/v1/namespaces/default/events is forbidden", "required": false}],
    });
    assert_eq!(serde_json::to_value(ask(&fake, "pod/p")).unwrap(), expected);
}

#[test]
fn gates_and_incomplete_gangs_are_problems_only_after_a_while() {
    let pending = |spec: &str, since: &str| {
        let pod = Pod { spec, ..POD }.with_status("p", "phase: Pending");
        pod.replace(A_MINUTE_AGO, since)
    };
    let gang = "{apiVersion: scheduling.k8s.io/v1beta1, kind: PodGroup, metadata: {name: g},
        status: {conditions: [{type: PodGroupScheduled, status: 'False', reason: WaitingForPods,
                               lastTransitionTime: '2026-01-01T11:59:00Z'}]}}";
    for (since, verdict) in [
        (A_MOMENT_AGO, Verdict::Progressing),
        (YESTERDAY, Verdict::Problem),
    ] {
        let gated = pending("schedulingGates: [{name: budget}],", since);
        let member = pending("schedulingGroup: {podGroupName: g},", since);
        let status = format!(
            "phase: Running, conditions: [{{type: ContainersReady, status: 'True', lastTransitionTime: '{since}'}}],
             containerStatuses: [{{name: app, ready: true, {}}}]",
            running(since)
        );
        let spec = "nodeName: n1, readinessGates: [{conditionType: registered}],";
        let unregistered = Pod { spec, ..POD }.with_status("p", &status);
        for (pod, code) in [
            (gated, Code::SchedulingGated),
            (member, Code::WaitingForGang),
            (unregistered, Code::ReadinessGate),
        ] {
            expect(&cluster(&[&pod, gang]), "pod/p", verdict, &[code], &[]);
        }
    }
}

#[test]
fn an_invalid_network_annotation_is_not_blamed_on_the_node() {
    let message = "Failed to create pod sandbox: invalid annotation pintle.io/a: expected \"b\"";
    let fake = cluster(&[
        &POD.waiting("p", "ContainerCreating", ""),
        &event("pod-p", "FailedCreatePodSandBox", message),
    ]);
    let parts = ["Correct the annotation", "kubectl edit pod/p"];
    let text = problem(&fake, "pod/p", &[Code::SandboxFailed], &parts);
    assert!(!text.contains("Check the node"), "{text}");
}

#[test]
fn a_pod_that_a_full_node_rejected_is_not_blamed() {
    let status = "phase: Failed, reason: Evicted, message: 'Pod was rejected: The node had condition: [DiskPressure]. '";
    let fake = cluster(&[&POD.with_status("p", status)]);
    problem(&fake, "pod/p", &[Code::Evicted], &["rejected the pod"]);
}

#[test]
fn a_volume_without_its_certificate_or_bundle_leads_to_the_signer() {
    use pintle_reason as reason;

    for (why, advice) in [
        (
            reason::CERTIFICATE_PENDING.with([&"a.b/c", &"default/req"]),
            "Install that signer's controller",
        ),
        (
            reason::CERTIFICATE_REFUSED.with([&"denied"]),
            "then recreate the pod",
        ),
        (
            reason::NO_TRUST_BUNDLE.with([&"roots"]),
            "ClusterTrustBundle roots, which",
        ),
        (
            reason::NO_TRUST_BUNDLE_MATCHES.with([&"a.b/c"]),
            "labelSelector: {}",
        ),
    ] {
        let message = format!("MountVolume.SetUp failed for volume \"v\" : {why}");
        let pod = POD.waiting("p", "ContainerCreating", "");
        let fake = cluster(&[&pod, &event("pod-p", "FailedMount", &message)]);
        problem(&fake, "pod/p", &[Code::MountFailed], &[advice]);
    }
}

#[test]
fn a_volume_without_its_data_gets_the_restore_as_a_step() {
    let message = "MountVolume.SetUp failed for volume \"v\" : the volume's data is missing from /v: mount its disk";
    let pod = POD.waiting("p", "ContainerCreating", "");
    let fake = cluster(&[&pod, &event("pod-p", "FailedMount", message)]);
    let parts = ["data of volume v is missing", "Or, if it has a backup"];
    problem(&fake, "pod/p", &[Code::MountFailed], &parts);
}

#[test]
fn a_hidden_volume_gets_no_restore_as_a_step() {
    let why = pintle_reason::VOLUME_HIDDEN.with([&"/data/volumes"]);
    let message = format!("MountVolume.SetUp failed for volume \"v\" : {why}");
    let pod = POD.waiting("p", "ContainerCreating", "");
    let fake = cluster(&[&pod, &event("pod-p", "FailedMount", &message)]);
    let said = problem(&fake, "pod/p", &[Code::MountFailed], &["unmount the disk"]);
    assert!(!said.contains("restore"), "{said}");
}

#[test]
fn a_volume_beyond_its_size_is_named_for_its_pod_its_claim_and_its_node() {
    use serde_json::json;

    let why =
        pintle_reason::VOLUME_OVERSIZE.with([&"default/logs", &"n9"]) + ": it holds 2Gi of 1Gi";
    let annotations = json!({"local.pintle.io/node": "n9", "local.pintle.io/oversize": why});
    let objects = [
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v", "annotations": annotations}}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "logs", "namespace": "default"},
            "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}}),
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n9"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
    ];
    let [volume, claim, node] = objects.map(|it| it.to_string());
    let pod = POD.waiting("p", "ContainerCreating", "");
    let message = format!("MountVolume.SetUp failed for volume \"v\" : {why}");
    let fake = cluster(&[
        &volume,
        &claim,
        &node,
        &pod,
        &event("pod-p", "FailedMount", &message),
    ]);
    for subject in ["pod/p", "pvc/logs", "node/n9"] {
        let parts = [
            "it holds 2Gi of 1Gi",
            "Delete files",
            "patch persistentvolumeclaim/logs",
        ];
        problem(&fake, subject, &[Code::VolumeOversize], &parts);
    }
}

#[test]
fn a_container_that_a_reboot_ended_has_not_crashed() {
    const LOST: &str = "ContainerStatusUnknown";
    let ended = |code, reason, at| last_exit(code, reason, at).replace("lastState", "state");
    // A power loss, and two graceful shutdowns.
    for (code, reason) in [(137, LOST), (143, "Error"), (0, "Completed")] {
        let pod = POD.bound("p", false, &ended(code, reason, A_MINUTE_AGO));
        for (warning, cause) in [
            ("FailedMount", Code::MountFailed),
            ("FailedCreatePodSandBox", Code::SandboxFailed),
        ] {
            let fake = cluster(&[&pod, &event("pod-p", warning, "no such disk")]);
            problem(&fake, "pod/p", &[cause], &["no such disk"]);
        }
    }
    let lost = ended(137, LOST, A_MINUTE_AGO);
    let fake = cluster(&[&POD.bound("p", false, &lost)]);
    assert_eq!(ask(&fake, "pod/p").causes[0].code, Code::Starting);

    let (runs, exit) = (running(A_MOMENT_AGO), last_exit(137, LOST, A_MOMENT_AGO));
    fake.apply(&POD.bound("p", true, &format!("restartCount: 2, {runs}, {exit}")));
    healthy(&fake, "pod/p", &[Code::Restarted]);

    let failed = format!("phase: Failed, containerStatuses: [{{name: app, {lost}}}]");
    fake.apply(&POD.with_status("p", &failed));
    problem(&fake, "pod/p", &[Code::ContainerFailed], &["was lost"]);

    // A crash after the volume was mounted is one.
    fake.apply(&event("pod-p", "FailedMount", "no such disk"));
    fake.apply(&POD.bound("p", false, &ended(1, "Error", NOW)));
    problem(&fake, "pod/p", &[Code::CrashLoop], &[]);
}

#[test]
fn a_slow_init_container_gets_advice_but_is_no_problem() {
    let pod = Pod {
        spec: "nodeName: n1, initContainers: [{name: wait}],",
        ..POD
    };
    for (since, part) in [
        (A_MINUTE_AGO, "has run for 60s"),
        ("2026-01-01T11:54:59Z", "check what it waits for"),
    ] {
        let status = format!(
            "initContainerStatuses: [{{name: wait, {}}}]",
            running(since)
        );
        let fake = cluster(&[&pod.with_status("p", &status)]);
        expect(
            &fake,
            "pod/p",
            Verdict::Progressing,
            &[Code::Starting],
            &["init container wait", part],
        );
    }
}

#[test]
fn a_claim_that_fits_on_no_disk_is_named() {
    let pod = Pod {
        spec: "volumes: [{name: v, persistentVolumeClaim: {claimName: library}}],",
        ..POD
    };
    let pod = pod.unschedulable(
        "p",
        "0/1 nodes are available: 1 node(s) did not have enough free storage.",
    );
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: library},
        spec: {storageClassName: big, resources: {requests: {storage: 100Ti}}}, status: {phase: Pending}}";
    for (provisioner, is_built_in) in [
        (pintle_kube_types::storage::LOCAL_DRIVER, true),
        ("csi.example.com", false),
    ] {
        let class = format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: big}}, provisioner: {provisioner}, volumeBindingMode: WaitForFirstConsumer}}"
        );
        let fake = cluster(&[&pod, claim, &class]);
        let text = problem(
            &fake,
            "pod/p",
            &[Code::Unschedulable],
            &["claim library requests 100Ti"],
        );
        assert_eq!(
            text.contains("storageclass big --overwrite local.pintle.io/overcommit=true"),
            is_built_in,
            "{text}"
        );
        assert!(!text.contains("relax"), "{text}");
    }
    let class = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: big},
        provisioner: local.pintle.io, parameters: {disk: hhd}, volumeBindingMode: WaitForFirstConsumer}";
    let parts = ["the disk hhd, which no node has", "Mount that disk"];
    let fake = cluster(&[&pod, claim, class]);
    let text = problem(&fake, "pod/p", &[Code::ClaimUnbound], &parts);
    assert!(!text.contains("smaller size"), "{text}");
}

#[test]
fn a_pod_whose_disk_is_missing_is_told_to_mount_it() {
    let pod = Pod {
        spec: "volumes: [{name: v, persistentVolumeClaim: {claimName: films}}],",
        ..POD
    };
    let pod = pod.waiting("p", "ContainerCreating", "");
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: films},
        spec: {volumeName: v}, status: {phase: Bound}}";
    let message = "MountVolume.SetUp failed for volume \"v\" : it is not mounted";
    let failure = event("pod-p", "FailedMount", message);
    for (disk, summary) in [
        ("hdd", "disk hdd of node n1 is missing"),
        ("default", "a volume cannot be mounted"),
    ] {
        let volume = format!(
            "{{apiVersion: v1, kind: PersistentVolume, spec: {{csi: {{driver: local.pintle.io, volumeHandle: v}}}},
              metadata: {{name: v, annotations: {{local.pintle.io/node: n1, local.pintle.io/disk-name: {disk}}}}}}}"
        );
        let fake = cluster(&[&pod, claim, &volume, &failure]);
        let parts = [summary, "it is not mounted"];
        let text = problem(&fake, "pod/p", &[Code::MountFailed], &parts);
        assert_eq!(text.contains("Mount the disk"), disk == "hdd", "{text}");
    }
}
