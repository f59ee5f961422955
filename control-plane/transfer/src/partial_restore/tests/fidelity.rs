//! A restore gives back what was there or says what differs, and a copy leaves the original alone.

use super::*;

const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

impl Fixture {
    async fn put_live(&self, resource: &str, object: Value) {
        store(&self.new, &Keyring::default(), resource, object).await;
    }

    async fn restore_as(&self, name: &str) -> String {
        let request = RestoreRequest {
            new_name: name.to_owned(),
            ..self.request()
        };
        Box::pin(self.run(&request, true)).await
    }

    async fn dry_run(&self) -> String {
        let request = RestoreRequest {
            dry_run: true,
            ..self.request()
        };
        Box::pin(self.run(&request, true)).await
    }
}

fn namespace(labels: &Value) -> Value {
    json!({"kind": "Namespace", "metadata": {"name": "shop", "labels": labels}, "status": {"phase": "Active"}})
}

#[tokio::test]
async fn weaker_guards_withhold_workloads_and_access_until_they_are_fixed() {
    let mut it = Box::pin(Fixture::new()).await;
    it.put(
        "namespaces",
        namespace(&json!({ENFORCE: "baseline", "team": "a"})),
    )
    .await;
    let quota = json!({"kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": {"count/cronjobs.batch": "2"}}});
    it.put("resourcequotas", quota).await;
    it.back_up().await;
    let bindings = Gvr::of(
        "admissionregistration.k8s.io",
        "v1",
        "validatingadmissionpolicybindings",
    );
    let binding = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: b},
      spec: {policyName: p, validationActions: [Deny], matchResources: {namespaceSelector: {matchLabels: {team: a}}}}}";
    it.create(&bindings, "", binding).await;
    let version = format!("{ENFORCE}-version");
    for (labels, fix) in [
        (
            json!({"team": "a"}),
            "`kubectl label namespace shop --overwrite pod-security.kubernetes.io/enforce=baseline`",
        ),
        (
            json!({ENFORCE: "baseline", "team": "a", version: "v1.0"}),
            "enforce-version=latest`",
        ),
        (
            json!({ENFORCE: "baseline"}),
            "team=a` for ValidatingAdmissionPolicyBinding b",
        ),
    ] {
        it.put_live("namespaces", namespace(&labels)).await;
        let withheld = [
            "failed Pod bare: withheld",
            "failed RoleBinding view: withheld",
            "failed StatefulSet db: withheld",
            fix,
        ];
        says(&it.dry_run().await, &withheld);
    }
    it.put_live(
        "namespaces",
        namespace(&json!({ENFORCE: "restricted", "team": "a"})),
    )
    .await;
    says(&it.dry_run().await, &["created StatefulSet db"]);

    let quotas = Gvr::of("", "v1", "resourcequotas");
    let quota = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: q}, spec: {hard: {count/cronjobs.batch: '3'}}}";
    it.create(&quotas, "shop", quota).await;
    let policies = Gvr::of("networking.k8s.io", "v1", "networkpolicies");
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: own}, spec: {podSelector: {matchLabels: {a: b}}}}";
    it.create(&policies, "shop", policy).await;
    says(
        &it.restore_as("").await,
        &[
            "delete ResourceQuota q -n shop",
            "delete NetworkPolicy own -n shop",
            "created PersistentVolumeClaim",
        ],
    );
    assert!(it.list(&SETS).await.is_empty());
    for (gvr, name) in [(quotas, "q"), (policies, "own")] {
        it.restorer
            .client
            .dyn_delete(&gvr, Some("shop"), name, &DeleteParams::default())
            .await
            .unwrap();
    }
    says(&it.restore_as("").await, &["created StatefulSet db"]);
}

#[tokio::test]
async fn a_lost_default_level_or_a_refused_policy_withholds_workloads() {
    let mut it = Box::pin(Fixture::new()).await;
    let spec = json!({"podSecurity": {"defaults": {"enforce": "baseline"}}});
    it.put(
        "clusterconfigs.config.pintle.io",
        json!({"kind": "ClusterConfig", "metadata": {"name": "cluster"}, "spec": spec}),
    )
    .await;
    let invalid = json!({"kind": "NetworkPolicy", "metadata": {"name": "bad"}, "spec": {"policyTypes": ["Sideways"]}});
    it.put("networkpolicies.networking.k8s.io", invalid).await;
    it.back_up().await;
    says(&it.dry_run().await, &["enforce=baseline`"]);
    says(
        &it.restore_as("").await,
        &["failed StatefulSet db: needs NetworkPolicy bad"],
    );
}

#[tokio::test]
async fn a_retained_volume_is_named_and_used_only_once_it_is_reserved() {
    let mut it = Box::pin(Fixture::new()).await;
    let mut volume = it.put_claim("data-db-0", true, json!({})).await;
    it.back_up().await;
    it.put_live("persistentvolumes", volume.clone()).await;
    says(
        &it.dry_run().await,
        &["on node one; strands volume pv-data-db-0"],
    );
    volume["spec"]["claimRef"] = json!({"namespace": "shop", "name": "data-db-0"});
    it.put_live("persistentvolumes", volume).await;
    for expected in [
        "with the retained volume pv-data-db-0",
        "exists PersistentVolumeClaim",
    ] {
        let report = it.restore_as("").await;
        says(&report, &[expected]);
        assert!(
            !report.contains("strands") && !report.contains("failed"),
            "{report}"
        );
    }
    assert_eq!(it.list(&VOLUMES).await.len(), 1);
}

#[tokio::test]
async fn a_recreated_claim_is_reported_with_the_retained_volume_that_it_does_not_use() {
    for (is_saved, verdict) in [(false, "it is another claim"), (true, "is not overwritten")] {
        let mut it = Box::pin(Fixture::new()).await;
        let volume = it.put_claim("data", is_saved, json!({})).await;
        it.back_up().await;
        it.put_live("persistentvolumes", volume).await;
        it.put_live("namespaces", namespace(&json!({}))).await;
        let claim = json!({
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data", "uid": "later"},
            "spec": {"volumeName": "empty"},
        });
        it.put_live("persistentvolumeclaims", claim).await;
        says(
            &it.restore_as("").await,
            &[verdict, "strands volume pv-data"],
        );
    }
}

#[tokio::test]
async fn a_copy_takes_no_volume_share_or_host_of_the_original() {
    let mut it = Box::pin(Fixture::new()).await;
    for (name, is_excluded, holder) in [
        ("cache", "true", "shop"),
        ("only", "false", "shop"),
        ("lent", "true", "other"),
    ] {
        let mut volume = it
            .put_claim(name, false, json!({BACKUP_EXCLUDED: is_excluded}))
            .await;
        volume["spec"]["claimRef"]["namespace"] = holder.into();
        it.put_live("persistentvolumes", volume).await;
    }
    for (name, is_read_only) in [("writer", false), ("reader", true)] {
        let spec = json!({
            "volumes": [{"name": "v", "nfs": {"server": "nas", "path": "/"}}],
            "containers": [{"name": "c", "image": "i", "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": is_read_only}]}],
        });
        it.put(
            "pods",
            json!({"kind": "Pod", "metadata": {"name": name}, "spec": spec}),
        )
        .await;
    }
    it.put(
        "ingresses.networking.k8s.io",
        json!({"kind": "Ingress", "metadata": {"name": "www"}}),
    )
    .await;
    it.back_up().await;
    let refused = "a copy does not take the original's volume pv-only";
    says(
        &it.restore_as("trial").await,
        &[
            "cache: empty",
            refused,
            "skipped Pod writer",
            "created Pod reader",
            "skipped Ingress www",
        ],
    );
    it.put_live("namespaces", namespace(&json!({}))).await;
    let claim = RestoreRequest {
        claim: "only".to_owned(),
        new_name: "second".to_owned(),
        ..it.request()
    };
    says(&it.run(&claim, true).await, &[refused]);
    says(
        &it.restore_as("").await,
        &[
            "cache: with the retained volume",
            "only: with the retained volume",
            "pv-lent has gone to claim other/lent",
        ],
    );
}

#[tokio::test]
async fn a_deletion_that_waits_for_a_lost_node_names_the_pod_and_the_node() {
    let mut it = Box::pin(Fixture::new()).await;
    it.back_up().await;
    it.restorer.retries = 0;
    it.put_live(
        "nodes",
        json!({"kind": "Node", "metadata": {"name": "lost"}}),
    )
    .await;
    let deleted = |kind: &str, name: &str| json!({"kind": kind, "metadata": {"name": name, "deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let mut pod = deleted("Pod", "db-0");
    pod["spec"] = json!({"nodeName": "lost", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data-db-0"}}]});
    it.put_live("pods", pod).await;
    for (resource, kind, name) in [
        (
            "persistentvolumeclaims",
            "PersistentVolumeClaim",
            "data-db-0",
        ),
        ("namespaces", "Namespace", "shop"),
    ] {
        it.put_live(resource, deleted(kind, name)).await;
        let expected = format!(
            "{kind} {name}: its deletion waits for pod db-0 on node lost, which is not Ready"
        );
        says(&it.restore_as("").await, &[&expected]);
    }
}

#[tokio::test]
async fn a_gang_is_restored_with_what_only_v1beta1_accepts() {
    let mut it = Box::pin(Fixture::new()).await;
    let class =
        "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 9}";
    let classes = Gvr::of("scheduling.k8s.io", "v1", "priorityclasses");
    it.create(&classes, "", class).await;
    let spec = json!({
        "schedulingPolicy": {"gang": {"minCount": 2}}, "disruptionMode": "PodGroup",
        "podGroupTemplateRef": {"workload": {"workloadName": "gone", "podGroupTemplateName": "a"}},
        "priorityClassName": "high", "priority": 7,
    });
    let entry = json!({
        "manager": "gitops", "operation": "Apply", "apiVersion": "scheduling.k8s.io/v1alpha2",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:disruptionMode": {}}},
    });
    let group = json!({
        "apiVersion": "scheduling.k8s.io/v1alpha2", "kind": "PodGroup",
        "metadata": {"name": "g", "managedFields": [entry]}, "spec": spec,
    });
    it.put("podgroups.scheduling.k8s.io", group).await;
    it.back_up().await;
    says(&it.restore_as("").await, &["created PodGroup g"]);
    let groups = Gvr::of("scheduling.k8s.io", "v1beta1", "podgroups");
    let restored = it.get(&groups, "shop/g").await;
    let expected = json!({
        "schedulingPolicy": {"gang": {"minCount": 2}}, "disruptionMode": {"all": {}},
        "workloadRef": {"workloadName": "gone", "templateName": "a"},
        "priorityClassName": "high", "priority": 9,
    });
    assert_eq!(restored["spec"], expected);
    // An in-process client gets no `managedFields`.
    let key = b"/registry/podgroups.scheduling.k8s.io/shop/g";
    let record = it.new.store().get(key).unwrap().unwrap();
    let stored = Encoded::from_stored(record.value).unwrap();
    let stored = stored.object().unwrap().into_value();
    let entry = &stored["metadata"]["managedFields"][0];
    assert_eq!(entry["apiVersion"], "scheduling.k8s.io/v1beta1");
    let owned = json!({"f:spec": {"f:disruptionMode": {"f:all": {}}}});
    assert_eq!(entry["fieldsV1"], owned);
}
