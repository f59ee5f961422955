//! CertificateSigningRequests: validation, the two subresources and admission.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pintle_api::auth::pkcs10::CertificateRequest;
use rcgen::{CertificateParams, DnType, KeyPair};

use super::rbac::{MERGE, assert_refused, grant_everywhere};
use super::*;

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

fn pkcs10(group: &str) -> rcgen::CertificateSigningRequest {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::OrganizationName, group);
    params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
}

fn request(signer: &str, group: &str) -> Value {
    json!({"metadata": {"name": "r"}, "status": {"conditions": [{"type": "Approved", "status": "True"}]},
        "spec": {"request": STANDARD.encode(pkcs10(group).pem().unwrap()), "signerName": signer,
            "usages": ["client auth"], "username": "admin", "uid": "1"}})
}

fn issued() -> Value {
    let certificate = rcgen::generate_simple_self_signed(Vec::<String>::new())
        .unwrap()
        .cert;
    json!({"status": {"certificate": STANDARD.encode(certificate.pem())}})
}

#[test]
fn a_damaged_request_never_parses_as_another() {
    let parse = |der: &[u8]| {
        let text = STANDARD.encode(der);
        let pem = format!(
            "-----BEGIN CERTIFICATE REQUEST-----\n{text}\n-----END CERTIFICATE REQUEST-----\n"
        );
        CertificateRequest::parse(pem.as_bytes())
            .ok()
            .map(|request| (request.subject, request.public_key))
    };
    let der = pkcs10("dev").der().to_vec();
    let intact = parse(&der).unwrap();
    for index in 0..der.len() {
        let mut changed = der.clone();
        changed[index] ^= 1;
        assert!(parse(&changed).is_none_or(|parsed| parsed == intact));
        assert_eq!(parse(&der[..index]), None);
    }
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let api = Api::start().await;
    let masters = request("kubernetes.io/kube-apiserver-client", GROUP_MASTERS);
    assert_refused(
        &api.post(REQUESTS, masters).await,
        403,
        "system:masters group is not allowed",
    );
    for (field, value, message) in [
        ("request", json!("YQ=="), "PEM block type"),
        ("signerName", json!("a"), "fully qualified"),
        ("signerName", json!("a.b/C"), "validating label \"C\""),
        ("usages", json!(["any", "any"]), "Duplicate"),
        ("expirationSeconds", json!(599), "600 seconds"),
    ] {
        let mut invalid = request("a.b/c", "dev");
        invalid["spec"][field] = value;
        assert_refused(&api.post(REQUESTS, invalid).await, 422, message);
    }
}

#[tokio::test]
async fn approving_and_signing_are_separate_and_final() {
    let api = Api::start().await;
    let jane = api.as_user("jane");
    grant_everywhere(&api, "write", &["write certificates.k8s.io *"]).await;
    let created = jane.create(REQUESTS, request("a.b/c", "dev")).await;
    assert_eq!(created["spec"]["username"], "jane");
    assert_eq!(created["spec"]["uid"], Value::Null);
    assert_eq!(created["status"], json!({}));
    let [main, approval, status] =
        ["", "/approval", "/status"].map(|part| format!("{REQUESTS}/r{part}"));
    let mut approve = request("x.y/z", "other");
    assert_refused(
        &jane.patch(&status, MERGE, approve.clone()).await,
        422,
        "may not add",
    );
    assert_eq!(
        jane.patch(&main, MERGE, approve.clone()).await.body["status"],
        json!({})
    );
    assert_refused(
        &jane.patch(&approval, MERGE, approve.clone()).await,
        403,
        "not permitted to approve",
    );
    grant_everywhere(
        &api,
        "approve",
        &["approve certificates.k8s.io signers a.b/*"],
    )
    .await;
    approve["status"]["certificate"] = issued()["status"]["certificate"].take();
    let approved = jane.patch(&approval, MERGE, approve).await.body;
    assert_eq!(approved["spec"], created["spec"]);
    assert_eq!(approved["status"]["certificate"], Value::Null);
    assert!(approved["status"]["conditions"][0]["lastUpdateTime"].is_string());
    let undo = json!({"status": {"conditions": null}});
    assert_refused(
        &jane.patch(&approval, MERGE, undo).await,
        422,
        "may not remove",
    );

    assert_refused(
        &jane.patch(&status, MERGE, issued()).await,
        403,
        "not permitted to sign",
    );
    grant_everywhere(&api, "sign", &["sign certificates.k8s.io signers a.b/c"]).await;
    let garbage = json!({"status": {"certificate": "YQ=="}});
    assert_refused(
        &jane.patch(&status, MERGE, garbage).await,
        422,
        "at least one CERTIFICATE",
    );
    assert_eq!(jane.patch(&status, MERGE, issued()).await.code, 200);
    assert_refused(
        &jane.patch(&status, MERGE, issued()).await,
        422,
        "may not modify",
    );
    let listed = api
        .get(&format!("{REQUESTS}?fieldSelector=spec.signerName=a.b/c"))
        .await;
    assert_eq!(listed.body["items"][0]["metadata"]["name"], "r");
}
