//! ClusterTrustBundles, PodCertificateRequests and their projected volumes: validation, signers' permissions, and
//! what a node may request.

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use pintle_util::pem;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, RsaKeySize, SanType};

use super::*;
use crate::tests::rbac::{MERGE, grant_everywhere};

const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";

fn self_signed(is_ca: IsCa) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = is_ca;
    let certificate =
        params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    certificate.unwrap().pem()
}

fn ca() -> String {
    self_signed(IsCa::Ca(BasicConstraints::Unconstrained))
}

fn bundle(name: &str, signer: &str, anchors: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": anchors}})
}

fn stub(key: &KeyPair) -> Vec<u8> {
    let request = CertificateParams::default().serialize_request(key);
    request.unwrap().der().to_vec()
}

fn request(name: &str, key: &KeyPair) -> Value {
    let spec = "signerName: a.b/c, podName: p, podUID: p, serviceAccountName: default, serviceAccountUID: s, nodeName: n1, nodeUID: u";
    let mut request = named(name, &format!("spec: {{{spec}}}"));
    request["spec"]["stubPKCS10Request"] = STANDARD.encode(stub(key)).into();
    request
}

fn changed(object: &Value, patch: &Value) -> Value {
    merge_patch(object, patch).unwrap()
}

fn condition(kind: &str) -> Value {
    json!({"type": kind, "status": "True", "reason": "Test", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"})
}

/// The status of a certificate whose three times are this many minutes from now.
fn issued(key: &KeyPair, minutes: [i64; 3], names: &[SanType]) -> Value {
    let now = Timestamp::now().as_second();
    let [start, refresh, end] = minutes.map(|it| Timestamp::from_second(now + it * 60).unwrap());
    let mut params = CertificateParams::default();
    params.not_before = SystemTime::from(start).into();
    params.not_after = SystemTime::from(end).into();
    params.subject_alt_names = names.to_vec();
    json!({"status": {
        "conditions": [condition("Issued")], "certificateChain": params.self_signed(key).unwrap().pem(),
        "notBefore": start, "beginRefreshAt": refresh, "notAfter": end,
    }})
}

async fn selected(api: &Api, collection: &str, selector: &str) -> usize {
    let listed = api
        .get(&format!("{collection}?fieldSelector={selector}"))
        .await;
    listed.body["items"].as_array().unwrap().len()
}

#[tokio::test]
async fn a_bundle_has_distinct_cas_and_the_name_of_its_signer() {
    let (api, ca) = (Api::start().await, ca());
    let with_header = ca.replacen("-----\n", "-----\nName: value\n\n", 1);
    let leaf = self_signed(IsCa::ExplicitNoCa);
    for (name, signer, anchors, message) in [
        ("a:b", "", &*ca, r#"must not have ":" in its name"#),
        ("a", "a.b/c", &ca, "must be named with prefix a.b:c:"),
        ("a.b:c:", "a.b/c", &ca, "RFC 1123 subdomain"),
        ("a:a", "a", &ca, "must be a fully qualified domain and path"),
        ("a", "", "text", "at least one trust anchor"),
        ("a", "", &"a".repeat((1 << 20) + 1), "Too long"),
        (
            "a",
            "",
            &ca.repeat(2),
            "duplicate trust anchor (indices [0 1])",
        ),
        (
            "a",
            "",
            &(ca.clone() + &leaf),
            "entry 1 does not have the CA bit set",
        ),
        ("a", "", &with_header, "entry 0 has PEM block headers"),
        (
            "a",
            "",
            &pem::encode("KEY", b"a"),
            "entry 0 has bad block type: KEY",
        ),
        (
            "a",
            "",
            &pem::encode(pem::CERTIFICATE, b"a"),
            "does not parse as X.509",
        ),
    ] {
        let response = api.post(BUNDLES, bundle(name, signer, anchors)).await;
        refused(&response, 422, message);
    }
    let commented = format!("a comment\n{ca}another");
    api.create(BUNDLES, bundle("plain", "", &commented)).await;
    let generated = json!({"metadata": {"name": null, "generateName": "a.b:c:x-"}});
    let generated = changed(&bundle("", "a.b/c", &ca), &generated);
    api.create(BUNDLES, generated).await;
    assert_eq!(selected(&api, BUNDLES, "spec.signerName=a.b/c").await, 1);
    for (patch, message) in [
        ("spec: {signerName: a.b/c}", "field is immutable"),
        ("spec: {trustBundle: a}", "at least one trust anchor"),
    ] {
        refused(&merge(&api, BUNDLES, "plain", patch).await, 422, message);
    }
}

#[tokio::test]
async fn only_a_signer_attests_its_bundles() {
    let api = Api::start().await;
    let jane = api.as_user("jane");
    grant_everywhere(
        &api,
        "write",
        &["write certificates.k8s.io clustertrustbundles"],
    )
    .await;
    jane.create(BUNDLES, bundle("plain", "", &ca())).await;
    let own = bundle("a.b:c:1", "a.b/c", &ca());
    let message = r#"user not permitted to attest for signerName "a.b/c""#;
    refused(&jane.post(BUNDLES, own.clone()).await, 403, message);
    api.create(BUNDLES, own).await;
    // A label decides which pods trust the bundle.
    let label = "metadata: {labels: {a: b}}";
    refused(&merge(&jane, BUNDLES, "a.b:c:1", label).await, 403, message);
    let finalizer = merge(&jane, BUNDLES, "a.b:c:1", "metadata: {finalizers: [a.b/c]}").await;
    assert_eq!(finalizer.code, 200, "{}", finalizer.body);
    grant_everywhere(
        &api,
        "attest",
        &["attest certificates.k8s.io signers a.b/*"],
    )
    .await;
    assert_eq!(merge(&jane, BUNDLES, "a.b:c:1", label).await.code, 200);

    let review = "spec: {groups: ['system:serviceaccounts'], resourceAttributes: {verb: watch, group: certificates.k8s.io, resource: clustertrustbundles}}";
    let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    assert_eq!(
        api.create(reviews, yaml(review)).await["status"]["allowed"],
        true
    );
}

#[tokio::test]
async fn a_request_has_a_strong_key_and_an_immutable_spec() {
    let api = Api::start().await;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let rsa = |size| KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size).unwrap();
    let mut forged = stub(&key);
    *forged.last_mut().unwrap() ^= 1;
    let der = |der: &[u8]| format!("stubPKCS10Request: '{}'", STANDARD.encode(der));
    for (spec, message) in [
        ("signerName: a", "must be a fully qualified domain and path"),
        ("podName: A", "spec.podName: Invalid value"),
        (
            "nodeUID: ''",
            r#"spec.nodeUID: Invalid value: "": must not be empty"#,
        ),
        (
            &format!("serviceAccountUID: {}", "a".repeat(129)),
            "Too long",
        ),
        (
            "maxExpirationSeconds: 3599",
            "must be in the range [3600, 7862400]",
        ),
        (
            "maxExpirationSeconds: 7862401",
            "must be in the range [3600, 7862400]",
        ),
        (
            "signerName: a.kubernetes.io/b, maxExpirationSeconds: 86401",
            "[3600, 86400]",
        ),
        (
            "unverifiedUserAnnotations: {a: b}",
            "must be a domain-prefixed key",
        ),
        (
            "stubPKCS10Request: null",
            "spec.stubPKCS10Request: Required value",
        ),
        (&der(b"a"), "must be a valid PKCS#10 CSR"),
        (&der(&[0; 10_241]), "Too long"),
        (&der(&forged), "invalid signature"),
        (
            &der(&stub(&rsa(RsaKeySize::_2048))),
            "modulus size 3072 or 4096",
        ),
    ] {
        let invalid = changed(&request("r", &key), &json!({"spec": yaml(spec)}));
        refused(&api.post(REQUESTS, invalid).await, 422, message);
    }
    let keys = [&rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519];
    let keys = keys.map(|algorithm| KeyPair::generate_for(algorithm).unwrap());
    for (index, key) in keys
        .iter()
        .chain([&key, &rsa(RsaKeySize::_3072)])
        .enumerate()
    {
        let sent = changed(
            &request(&format!("r{index}"), key),
            &issued(key, [0, 30, 60], &[]),
        );
        let created = api.create(REQUESTS, sent).await;
        assert_eq!(created["spec"]["maxExpirationSeconds"], 86_400);
        assert_eq!(created["status"], json!({}));
    }
    let renamed = merge(&api, REQUESTS, "r0", "spec: {podName: other}").await;
    refused(&renamed, 422, "field is immutable");
    let all = "spec.signerName=a.b/c,spec.podName=p,spec.nodeName=n1";
    assert_eq!(selected(&api, REQUESTS, all).await, 4);
    assert_eq!(selected(&api, REQUESTS, "spec.nodeName=n2").await, 0);
}

#[tokio::test]
async fn a_signer_completes_a_request_once() {
    let (api, key) = (
        Api::start().await,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    api.create(REQUESTS, request("r", &key)).await;
    let path = format!("{REQUESTS}/r/status");
    let valid = issued(&key, [-1, 30, 60], &[]);
    let chain = valid["status"]["certificateChain"].as_str().unwrap();
    let with = |status: Value| changed(&valid, &json!({"status": status}));
    let after_leaf =
        |label| with(json!({"certificateChain": chain.to_owned() + &pem::encode(label, b"a")}));
    let timed = |minutes| issued(&key, minutes, &[]);
    let with_name = |name| issued(&key, [0, 30, 60], &[name]);
    let dns = |name: &str| with_name(SanType::DnsName(name.try_into().unwrap()));
    let not_true = changed(&condition("Issued"), &json!({"status": "False"}));
    for (status, message) in [
        (with(json!({"conditions": null})), "unless transitioning"),
        (
            with(json!({"conditions": [condition("Other")]})),
            "Unsupported value",
        ),
        (
            with(json!({"conditions": [not_true]})),
            r#"supported values: "True""#,
        ),
        (
            with(json!({"conditions": [condition("Issued"), condition("Denied")]})),
            "at most one",
        ),
        (
            with(json!({"conditions": [condition("Failed")]})),
            "must be empty when denying",
        ),
        (
            with(json!({"certificateChain": "a"})),
            "at least one certificate",
        ),
        (after_leaf("KEY"), "entirely of CERTIFICATE"),
        (
            after_leaf(pem::CERTIFICATE),
            "intermediate certificate does not parse",
        ),
        (
            issued(
                &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                [0, 30, 60],
                &[],
            ),
            "requested public key",
        ),
        (dns("a..b"), "should not contain '..'"),
        (dns("a.b."), "should not start or end with '.'"),
        (
            with_name(SanType::Rfc822Name("a".try_into().unwrap())),
            "invalid EmailAddress",
        ),
        (
            with(json!({"beginRefreshAt": null})),
            "status.beginRefreshAt: Required value",
        ),
        (
            with(json!({"notBefore": valid["status"]["notAfter"]})),
            "NotBefore time encoded",
        ),
        (
            with(json!({"notAfter": valid["status"]["notBefore"]})),
            "NotAfter time encoded",
        ),
        (timed([-6, 30, 60]), "within 5 minutes"),
        (timed([0, 30, 59]), "must be >= 1 hour"),
        (timed([0, 30, 1441]), "<= spec.maxExpirationSeconds (86400)"),
        (timed([0, 9, 60]), "10 minutes after status.notBefore"),
        (timed([0, 51, 60]), "10 minutes before status.notAfter"),
    ] {
        refused(&api.patch(&path, MERGE, status).await, 422, message);
    }

    let jane = api.as_user("jane");
    grant_everywhere(
        &api,
        "write",
        &["write certificates.k8s.io podcertificaterequests/status"],
    )
    .await;
    let message = r#"User "jane" is not permitted to "sign" for signer "a.b/c""#;
    refused(&jane.patch(&path, MERGE, valid.clone()).await, 422, message);
    grant_everywhere(&api, "sign", &["sign certificates.k8s.io signers a.b/c"]).await;
    let more = yaml("metadata: {labels: {a: b}}, spec: {podName: other}");
    let signed = jane.patch(&path, MERGE, changed(&valid, &more)).await.body;
    assert_eq!(signed["status"]["certificateChain"], chain, "{signed}");
    assert_eq!(signed["spec"]["podName"], "p");
    assert_eq!(signed["metadata"]["labels"], Value::Null);
    let again = jane.patch(&path, MERGE, timed([0, 30, 60])).await;
    refused(&again, 422, "immutable after");

    api.create(REQUESTS, request("denied", &key)).await;
    let path = format!("{REQUESTS}/denied/status");
    let denial = json!({"status": {"conditions": [condition("Denied")]}});
    assert_eq!(jane.patch(&path, MERGE, denial).await.code, 200);
    refused(
        &jane.patch(&path, MERGE, valid).await,
        422,
        "immutable after",
    );
}

fn projecting(name: &str, node: &str, sources: &str) -> Value {
    let volumes = format!("volumes: [{{name: v, projected: {{sources: [{sources}]}}}}]");
    pod_with(name, &format!("nodeName: {node}, {volumes}"))
}

#[tokio::test]
async fn invalid_projections_are_refused() {
    let api = Api::start().await;
    let bundle = |fields: &str| format!("{{clusterTrustBundle: {{{fields}}}}}");
    let certificate = |fields: &str| format!("{{podCertificate: {{signerName: a.b/c, {fields}}}}}");
    let ed25519 = |fields: &str| certificate(&format!("keyType: ED25519, {fields}"));
    for (sources, message) in [
        (
            bundle("path: p"),
            "either name or signerName must be specified",
        ),
        (
            bundle("path: p, name: a, signerName: a.b/c"),
            "only one of name and signerName",
        ),
        (
            bundle("path: p, name: 'a.b:c:D'"),
            "not a valid clustertrustbundlename",
        ),
        (
            bundle("path: p, name: a, labelSelector: {}"),
            "labelSelector must be unset",
        ),
        (
            bundle("path: p, signerName: a"),
            "must be a fully qualified domain",
        ),
        (bundle("name: a"), "clusterTrustBundle.path: Required value"),
        (
            certificate("keyType: RSA2048, keyPath: k"),
            "keyType: Unsupported value",
        ),
        (certificate("keyType: ED25519"), "specify at least one of"),
        (ed25519("keyPath: ../k"), "must not contain '..'"),
        (
            ed25519("keyPath: k, maxExpirationSeconds: 3599"),
            "must be >= 3600",
        ),
        (
            ed25519("keyPath: k, maxExpirationSeconds: 7862401"),
            "must be <= 7862400",
        ),
        (
            ed25519("keyPath: k, userAnnotations: {a: b}"),
            "domain-prefixed key",
        ),
        (
            ed25519("keyPath: p") + ", " + &bundle("path: p, name: a"),
            "conflicting duplicate paths",
        ),
    ] {
        let response = api.post(PODS, projecting("p", "n1", &sources)).await;
        refused(&response, 422, message);
    }
}

#[tokio::test]
async fn a_node_requests_only_what_its_own_pods_mount() {
    let (api, key) = (
        Api::start().await,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    let (node, other) = (api.as_user("node:n1"), api.as_user("node:n2"));
    let uid = |mut object: Value| object["metadata"]["uid"].take();
    let mut pods = Vec::new();
    for (name, pod) in [("n1", "p"), ("n2", "theirs")] {
        api.create("/api/v1/nodes", named(name, "spec: {}")).await;
        let source = "{podCertificate: {signerName: a.b/c, keyType: ED25519, keyPath: k}}";
        pods.push(uid(api.create(PODS, projecting(pod, name, source)).await));
    }
    let mut mirror = pod_with("mirror", "nodeName: n1");
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    let mirror = uid(api.create(PODS, mirror).await);
    let account = api
        .get(&format!("{NAMESPACE}/serviceaccounts/default"))
        .await;
    let uids = json!({"spec": {
        "podUID": pods[0], "serviceAccountUID": uid(account.body),
        "nodeUID": uid(api.get("/api/v1/nodes/n1").await.body),
    }});
    let own = changed(&request("r", &key), &uids);
    let with = |spec: Value| changed(&own, &json!({"spec": spec}));
    for (spec, code, message) in [
        (json!({"nodeName": "n2"}), 403, "not the requesting node"),
        (
            json!({"podName": "theirs", "podUID": pods[1]}),
            403,
            "is not running on node",
        ),
        (
            json!({"podName": "mirror", "podUID": mirror}),
            403,
            "is a mirror pod",
        ),
        (
            json!({"serviceAccountName": "other"}),
            403,
            "differs from running pod",
        ),
        (
            json!({"signerName": "a.b/other"}),
            403,
            "does not mount a podCertificate",
        ),
        (json!({"podName": "absent"}), 500, "while retrieving pod"),
        (json!({"podUID": "old"}), 500, "names pod UID"),
        (json!({"nodeUID": "old"}), 500, "names node UID"),
        (
            json!({"serviceAccountUID": "old"}),
            500,
            "names service account UID",
        ),
    ] {
        refused(&node.post(REQUESTS, with(spec)).await, code, message);
    }
    node.create(REQUESTS, own.clone()).await;
    let path = format!("{REQUESTS}/r");
    let list = format!("{REQUESTS}?fieldSelector=spec.nodeName=n1");
    for (reader, path, code) in [
        (&node, &*path, 200),
        (&other, &path, 403),
        (&node, &list, 200),
        (&other, &list, 403),
        (&node, REQUESTS, 403),
        (&node, BUNDLES, 200),
    ] {
        assert_eq!(reader.get(path).await.code, code, "{} {path}", reader.user);
    }

    let rules = "rules: [{apiGroups: [certificates.k8s.io], verbs: ['*'], resources: ['a.b:other', podcertificaterequests, podcertificaterequests/status, signers]}]";
    let binding = "roleRef: {kind: Role, name: r}, subjects: [{kind: Group, name: 'system:nodes'}]";
    for (plural, fields) in [("roles", rules), ("rolebindings", binding)] {
        let collection = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/default/{plural}");
        api.create(&collection, named("r", fields)).await;
    }
    let mut granted = with(json!({"signerName": "a.b/other"}));
    granted["metadata"]["name"] = "granted".into();
    node.create(REQUESTS, granted).await;
    let signed = issued(&key, [0, 30, 60], &[]);
    let signed = node.patch(&format!("{path}/status"), MERGE, signed).await;
    refused(&signed, 403, "unexpected operation UPDATE");
    refused(
        &node.delete(&path).await,
        403,
        "unexpected operation DELETE",
    );
}
