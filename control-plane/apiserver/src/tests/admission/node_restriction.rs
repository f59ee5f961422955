//! `NodeRestriction`, for a node whose role allows everything.

use base64::Engine as _;

use super::secrets::DRY_RUN;
use super::*;

const NODES: &str = "/api/v1/nodes";

/// The API as the administrator and as the node `n1`.
async fn start() -> (Api, Api) {
    let api = Api::start().await;
    let binding = "roleRef: {kind: ClusterRole, name: cluster-admin}, subjects: [{kind: Group, name: 'system:nodes'}]";
    api.create(
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        named("nodes", binding),
    )
    .await;
    let node = api.as_user("node:n1");
    (api, node)
}

fn mirror(uid: &Value, spec: &str) -> Value {
    let mut pod = pod_with("p", &format!("nodeName: n1, {spec}"));
    pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    pod["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}]);
    pod
}

async fn register(node: &Api) -> Value {
    node.create(NODES, named("n1", "spec: {}")).await["metadata"]["uid"].take()
}

#[tokio::test]
async fn a_node_cannot_choose_its_pod_cidr() {
    let (api, node) = start().await;
    let own = format!("{NODES}/n1");
    for spec in [
        "podCIDR: 10.244.0.0/25",
        "podCIDRs: [10.244.0.0/25]",
        "podCIDRs: ['fd00::/64']",
    ] {
        let sent = named(
            "n1",
            &format!("apiVersion: v1, kind: Node, spec: {{{spec}}}"),
        );
        let patch = async |path: &str, kind| {
            node.patch(&format!("{path}?fieldManager=m"), kind, sent.clone())
                .await
        };
        refused(
            &node.post(NODES, sent.clone()).await,
            403,
            "set spec.podCIDR",
        );
        refused(
            &patch(&own, "apply-patch+yaml").await,
            403,
            "set spec.podCIDR",
        );
        register(&node).await;
        for path in [&own, &format!("{own}/status")] {
            refused(
                &node.put(path, sent.clone()).await,
                403,
                "modify spec.podCIDR",
            );
            for kind in ["merge-patch+json", "strategic-merge-patch+json"] {
                refused(&patch(path, kind).await, 403, "modify spec.podCIDR");
            }
        }
        refused(
            &patch(&own, "apply-patch+yaml").await,
            403,
            "modify spec.podCIDR",
        );
        assert_eq!(api.delete(&own).await.code, 200);
    }

    register(&node).await;
    let assigned = merge(&api, NODES, "n1", "spec: {podCIDR: 10.244.1.0/24}").await;
    assert_eq!(node.put(&own, assigned.body).await.code, 200);
    for (spec, code) in [
        ("podCIDRs: [10.244.1.0/24, 'fd00::/64']", 403),
        ("podCIDR: 10.244.2.0/24", 403),
        ("podCIDR: null, podCIDRs: null", 422),
    ] {
        refused(
            &merge(&node, NODES, "n1", &format!("spec: {{{spec}}}")).await,
            code,
            "podCIDR",
        );
    }
}

#[tokio::test]
async fn a_node_cannot_give_itself_an_owner_or_shed_its_taints() {
    let (_, node) = start().await;
    let owned =
        "metadata: {name: n1, ownerReferences: [{apiVersion: v1, kind: Node, name: gone, uid: u}]}";
    refused(
        &node.post(NODES, yaml(owned)).await,
        403,
        "set ownerReferences",
    );
    register(&node).await;
    for target in ["n1", "n1/status"] {
        for (fields, why) in [
            (owned, "modify ownerReferences"),
            ("spec: {taints: null}", "modify taints"),
            (
                "metadata: {labels: {node-restriction.kubernetes.io/a: b}}",
                "modify labels",
            ),
        ] {
            refused(&merge(&node, NODES, target, fields).await, 403, why);
        }
    }
}

#[tokio::test]
async fn only_its_node_owns_a_mirror_pod() {
    let (_, node) = start().await;
    refused(
        &node.post(PODS, mirror(&json!("u"), "")).await,
        404,
        r#"nodes "n1" not found"#,
    );
    let mut pod = mirror(&register(&node).await, "");
    node.create(DRY_RUN, pod.clone()).await;
    let valid = pod["metadata"]["ownerReferences"][0].take();
    let owner = |fields| merge_patch(&valid, &yaml(fields)).unwrap();
    for (owners, why) in [
        (vec![], "with an owner reference"),
        (vec![owner("name: n2")], "with an owner reference"),
        (
            vec![owner("kind: ReplicationController")],
            "with an owner reference",
        ),
        (vec![owner(""), owner("name: n2")], "a single owner"),
        (vec![owner("controller: false")], "a controller owner"),
        (
            vec![owner("blockOwnerDeletion: true")],
            "blockOwnerDeletion",
        ),
        (vec![owner("uid: other")], "UID mismatch"),
    ] {
        pod["metadata"]["ownerReferences"] = owners.into();
        refused(&node.post(PODS, pod.clone()).await, 403, why);
    }
}

#[tokio::test]
async fn a_tenants_namespace_has_mirror_pods_only_of_servers_and_invited_nodes() {
    const NAMESPACES: &str = "/api/v1/namespaces";
    let (api, node) = start().await;
    let mut pod = mirror(&register(&node).await, "");
    pod["metadata"]["namespace"] = "shop".into();
    api.create(NAMESPACES, named("shop", "")).await;
    let path = "/api/v1/namespaces/shop/pods?dryRun=All";
    let invite = |nodes| format!("annotations: {{pintle.io/static-pod-nodes: '{nodes}'}}");
    let enforce = "labels: {pod-security.kubernetes.io/enforce: baseline}";
    for (fields, is_admitted) in [
        (String::new(), true),
        (enforce.to_owned(), false),
        (invite("n2, n1"), true),
        (invite("*"), true),
        (invite("n11"), false),
    ] {
        warnings(&merge(&api, NAMESPACES, "shop", &format!("metadata: {{{fields}}}")).await);
        let answer = node.post(path, pod.clone()).await;
        if is_admitted {
            warnings(&answer);
        } else {
            refused(&answer, 403, "admits mirror pods only");
        }
    }
    let role = "metadata: {labels: {node-role.kubernetes.io/control-plane: ''}}";
    warnings(&merge(&api, NODES, "n1", role).await);
    node.create(path, pod).await;
}

#[tokio::test]
async fn a_node_cannot_give_a_pod_the_address_of_a_service_or_the_api() {
    let (api, node) = start().await;
    let configs = "/apis/config.pintle.io/v1alpha1/clusterconfigs";
    api.create(configs, named("cluster", "spec: {apiAddress: 192.0.2.50}"))
        .await;
    api.create(PODS, pod_with("p", "nodeName: n1")).await;
    let report = async |ip: &str| {
        let status = format!("status: {{podIP: {ip}, podIPs: [{{ip: {ip}}}]}}");
        merge(&node, PODS, "p/status", &status).await
    };
    refused(&report("10.96.0.10").await, 403, "Service CIDR");
    refused(&report("192.0.2.50").await, 403, "apiAddress");
    for own in ["10.244.7.2", "192.0.2.1", "172.16.0.2"] {
        warnings(&report(own).await);
    }
}

#[tokio::test]
async fn a_mirror_pod_refers_to_no_api_object() {
    let (_, node) = start().await;
    let uid = register(&node).await;
    let volume = |source: &str| format!("volumes: [{{name: v, {source}}}]");
    let projected = |source| volume(&format!("projected: {{sources: [{{{source}}}]}}"));
    let container = |field| format!("initContainers: [{{name: x, image: i, {field}}}]");
    let secrets = secrets::uses()
        .into_iter()
        .map(|(spec, _)| (spec, "secrets"));
    for (spec, resource) in secrets.chain([
        ("serviceAccount: default".to_owned(), "serviceaccounts"),
        (
            "resourceClaims: [{name: c, resourceClaimName: c}]".to_owned(),
            "resourceclaims",
        ),
        (
            container("envFrom: [{configMapRef: {name: c}}]"),
            "configmaps",
        ),
        (
            container("env: [{name: V, valueFrom: {configMapKeyRef: {name: c, key: k}}}]"),
            "configmaps",
        ),
        (volume("configMap: {name: c}"), "configmaps"),
        (volume("csi: {driver: d}"), "csidrivers"),
        (volume("glusterfs: {endpoints: e, path: p}"), "endpoints"),
        (
            volume("persistentVolumeClaim: {claimName: c}"),
            "persistentvolumeclaims",
        ),
        (volume("ephemeral: {}"), "persistentvolumeclaims"),
        (projected("configMap: {name: c}"), "configmaps"),
        (
            projected("serviceAccountToken: {path: p}"),
            "serviceaccounts",
        ),
        (
            projected("clusterTrustBundle: {name: b, path: p}"),
            "clustertrustbundles",
        ),
        (
            projected("podCertificate: {signerName: a.b/c, keyType: ED25519}"),
            "podcertificates",
        ),
    ]) {
        let why = format!("can not create pods that reference {resource}");
        refused(&node.post(PODS, mirror(&uid, &spec)).await, 403, &why);
    }
    for spec in [
        "nodeSelector: {secret: a}".to_owned(),
        volume("hostPath: {path: /a}"),
        volume(""),
        projected("downwardAPI: {}"),
    ] {
        node.create(DRY_RUN, mirror(&uid, &spec)).await;
    }
}

#[tokio::test]
async fn a_node_only_reports_on_and_removes_its_own_pods() {
    let (api, node) = start().await;
    api.create(PODS, pod_with("own", "nodeName: n1")).await;
    api.create(PODS, pod("other")).await;
    let labels = "metadata: {labels: {a: b}}";
    for (target, fields, why) in [
        (
            "own",
            "spec: {activeDeadlineSeconds: 1}",
            "unexpected operation",
        ),
        ("own/resize", labels, "unexpected pod subresource"),
        (
            "own/ephemeralcontainers",
            labels,
            "unexpected pod subresource",
        ),
        ("own/status", labels, "cannot update labels"),
        (
            "own/status",
            "status: {resourceClaimStatuses: [{name: c}]}",
            "update resource claim",
        ),
        (
            "own/status",
            "status: {extendedResourceClaimStatus: {resourceClaimName: c}}",
            "update extended",
        ),
        (
            "own/status",
            "status: {nodeAllocatableResourceClaimStatuses: [{resourceClaimName: c}]}",
            "update node allocatable",
        ),
        (
            "other/status",
            "status: {phase: Failed}",
            "can only update pod status for",
        ),
    ] {
        refused(&merge(&node, PODS, target, fields).await, 403, why);
    }
    let binding = named("other", "target: {name: n1}");
    refused(
        &node.post(&format!("{PODS}/other/binding"), binding).await,
        403,
        "unexpected pod subresource",
    );
    for (name, code) in [("other", 403), ("own", 201)] {
        let eviction = named(name, "apiVersion: policy/v1, kind: Eviction");
        assert_eq!(
            node.post(&format!("{PODS}/{name}/eviction"), eviction)
                .await
                .code,
            code
        );
    }
    refused(&node.delete(PODS).await, 403, "can only delete pods");
}

#[tokio::test]
async fn leases_slices_and_signing_requests_name_their_node() {
    let (api, node) = start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    refused(
        &node.post(leases, named("n1", "")).await,
        403,
        "system namespace",
    );
    refused(
        &api.as_user("node:")
            .post(CONFIG_MAPS, config_map("a"))
            .await,
        403,
        "could not determine node",
    );

    let slices = "/apis/resource.k8s.io/v1/resourceslices";
    let slice = |name| {
        named(
            name,
            &format!(
                "spec: {{driver: a.b, nodeName: {name}, pool: {{name: p, resourceSliceCount: 1}}}}"
            ),
        )
    };
    node.create(slices, slice("n1")).await;
    refused(
        &node.post(slices, slice("n2")).await,
        403,
        "can only create ResourceSlice",
    );
    api.create(slices, slice("n2")).await;
    refused(
        &node.delete(&format!("{slices}/n2")).await,
        403,
        "can only delete ResourceSlice",
    );

    for (signer, name, code) in [
        ("kubernetes.io/kubelet-serving", "system:node:n1", 201),
        ("kubernetes.io/kubelet-serving", "system:node:n2", 403),
        (
            "kubernetes.io/kube-apiserver-client-kubelet",
            "system:node:n2",
            403,
        ),
        ("example.com/other", "system:node:n2", 201),
    ] {
        let mut params = rcgen::CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let request = params.serialize_request(
            &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let request =
            base64::engine::general_purpose::STANDARD.encode(request.unwrap().pem().unwrap());
        let spec = format!(
            "spec: {{request: {request}, signerName: {signer}, usages: [digital signature]}}"
        );
        let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests?dryRun=All";
        assert_eq!(
            node.post(path, named("r", &spec)).await.code,
            code,
            "{signer} {name}"
        );
    }
}
