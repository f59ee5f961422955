//! Roles, tokens and certificates, with real keys over TLS.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::rbac::v1::ClusterRole;
use pintle_client::{Kind, Patch};
use rcgen::{CertificateParams, DnType, KeyPair, PublicKeyData as _};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{Running, UserInfo};

const CLIENT: &str = "kube-apiserver-client";
const NODE: &str = "kube-apiserver-client-kubelet";
const SERVING: &str = "kubelet-serving";

impl Running {
    async fn ok(&self, command: &str) -> String {
        let arguments: Vec<&str> = command.split(' ').collect();
        self.kubectl.ok(&arguments, "").await.trim().to_owned()
    }

    async fn refused(&self, command: &str) -> String {
        let arguments: Vec<&str> = command.split(' ').collect();
        self.kubectl.refused(&arguments, "").await
    }

    async fn create<K: Kind>(&self, object: Value) {
        let client = self.server.control_plane.client(UserInfo::apiserver());
        client
            .create(&K::from_json_value(&object).unwrap())
            .await
            .unwrap();
    }

    /// Waits until an object, or null if it is absent, satisfies `test`.
    async fn until<K: Kind>(&self, key: &str, test: fn(&Value) -> bool) -> Value {
        let client = self.server.control_plane.client(UserInfo::apiserver());
        let mut events = client.whole_informer::<K>().subscribe();
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        loop {
            let object = client.get::<K>(Some(namespace), name).await;
            let object = object.map_or(Value::Null, |object| object.to_json_value().unwrap());
            if test(&object) {
                return object;
            }
            let changed = tokio::time::timeout(Duration::from_mins(1), events.next()).await;
            assert!(changed.is_ok(), "{key}: {object}");
        }
    }

    async fn review(&self, token: &str, audiences: &[&str]) -> Value {
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "spec": {"token": token, "audiences": audiences}});
        let arguments = [
            "create",
            "--validate=false",
            "-f",
            "-",
            "-o",
            "jsonpath={.status}",
        ];
        serde_json::from_str(&self.kubectl.ok(&arguments, &review.to_string()).await).unwrap()
    }

    /// Requests a certificate for `USER GROUP [ALTERNATIVE_NAME]`.
    async fn request(&self, name: &str, signer: &str, subject: &str, key: &KeyPair) {
        let words: Vec<String> = subject.split(' ').map(str::to_owned).collect();
        let mut params = CertificateParams::new(&words[2..]).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, words[0].as_str());
        params
            .distinguished_name
            .push(DnType::OrganizationName, words[1].as_str());
        let pem = params.serialize_request(key).unwrap().pem().unwrap();
        let purpose = if signer == SERVING {
            "server auth"
        } else {
            "client auth"
        };
        self.create::<CertificateSigningRequest>(json!({"metadata": {"name": name}, "spec": {
            "request": STANDARD.encode(pem), "signerName": format!("kubernetes.io/{signer}"),
            "usages": [purpose, "digital signature"], "expirationSeconds": 600}}))
            .await;
    }

    async fn decide(&self, name: &str, condition: Value) {
        let client = self.server.control_plane.client(UserInfo::apiserver());
        let patch = Patch::Merge(json!({"status": {"conditions": [condition]}}));
        client
            .patch::<CertificateSigningRequest>(None, name, &patch, Some("approval"))
            .await
            .unwrap();
    }

    async fn outcome(&self, name: &str) -> Value {
        let done = |request: &Value| {
            request["status"]["certificate"].is_string()
                || request["status"]["conditions"][1].is_object()
        };
        self.until::<CertificateSigningRequest>(name, done).await["status"].take()
    }
}

fn decoded(value: &Value) -> String {
    String::from_utf8(STANDARD.decode(value.as_str().unwrap()).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregated_roles_follow_their_parts() {
    let Some(running) = Running::start(21).await else {
        return;
    };
    running
        .ok("create rolebinding jane --clusterrole=admin --user=jane")
        .await;
    let labels = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
    running
        .create::<ClusterRole>(json!({"metadata": {"name": "part", "labels": labels},
        "rules": [{"verbs": ["get"], "apiGroups": ["example.com"], "resources": ["widgets"]}]}))
        .await;
    running.create::<ClusterRole>(json!({"metadata": {"name": "cycle", "labels": labels}, "aggregationRule":
        {"clusterRoleSelectors": [{"matchLabels": {"rbac.authorization.k8s.io/aggregate-to-edit": "true"}}]}})).await;
    running
        .until::<ClusterRole>("admin", |role| role.to_string().contains("widgets"))
        .await;
    assert_eq!(
        running.ok("auth can-i create deployments --as=jane").await,
        "yes"
    );
    running
        .refused("auth can-i create deployments --as=jane -n kube-system")
        .await;
    assert!(
        running
            .ok("auth can-i --list --as=jane")
            .await
            .contains("widgets.example.com")
    );
    assert!(
        running
            .ok("get rolebindings --as=jane")
            .await
            .contains("ClusterRole/admin")
    );
    running.ok("delete clusterrole part").await;
    running
        .until::<ClusterRole>("admin", |role| !role.to_string().contains("widgets"))
        .await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_end_with_their_secret_or_account() {
    let Some(running) = Running::start(22).await else {
        return;
    };
    running.ok("create serviceaccount app").await;
    let token_secret = |name: &str| {
        json!({"type": "kubernetes.io/service-account-token", "metadata": {"name": name, "namespace": "default",
            "annotations": {"kubernetes.io/service-account.name": "app"}}})
    };
    let filled = |secret: &Value| secret["data"].is_object();
    running.create::<Secret>(token_secret("t")).await;
    let secret = running.until::<Secret>("default/t", filled).await;
    assert_eq!(
        decoded(&secret["data"]["ca.crt"]),
        running.server.control_plane.ca_pem()
    );
    assert_eq!(decoded(&secret["data"]["namespace"]), "default");
    let token = decoded(&secret["data"]["token"]);
    running
        .ok(&format!("config set-credentials app --token={token}"))
        .await;
    assert!(
        running
            .refused("--user=app get pods")
            .await
            .contains("Forbidden")
    );
    running
        .ok("create role r --verb=list --resource=pods")
        .await;
    running
        .ok("create rolebinding r --role=r --serviceaccount=default:app")
        .await;
    running.ok("--user=app get pods").await;
    assert!(
        running
            .ok("--user=app get --raw /.well-known/openid-configuration")
            .await
            .contains("jwks_uri")
    );
    assert!(
        running
            .ok("--user=app get --raw /openid/v1/jwks")
            .await
            .contains("P-256")
    );
    assert_eq!(
        running.review(&token, &[]).await["user"]["username"],
        "system:serviceaccount:default:app"
    );
    let invalid = "invalid bearer token";
    assert_eq!(running.review(&token, &["vault"]).await["error"], invalid);

    let bind = "--bound-object-kind=Secret --bound-object-name=t";
    let bound = &running
        .ok(&format!(
            "create token app --audience=vault --audience=a {bind}"
        ))
        .await;
    assert_eq!(
        running.review(bound, &["vault", "b"]).await["audiences"],
        json!(["vault"])
    );
    assert_eq!(running.review(bound, &[]).await["error"], invalid);

    running.ok("delete secret t").await;
    running.create::<Secret>(token_secret("t")).await;
    running.until::<Secret>("default/t", filled).await;
    assert!(
        running
            .refused("--user=app get pods")
            .await
            .contains("logged in")
    );
    assert_eq!(running.review(bound, &["vault"]).await["error"], invalid);
    running.ok("delete serviceaccount app").await;
    running.until::<Secret>("default/t", Value::is_null).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_approved_request_gives_a_working_certificate() {
    let Some(running) = Running::start(23).await else {
        return;
    };
    let key = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    for name in ["pending", "old", "jane"] {
        running.request(name, CLIENT, "jane developers", &key).await;
    }
    running.ok("certificate approve jane").await;
    let pem = decoded(&running.outcome("jane").await["certificate"]);
    let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
    let expires = block.parse_x509().unwrap().validity().not_after.timestamp();
    assert!(expires <= jiff::Timestamp::now().as_second() + 600);
    let file = running.kubectl.home.join("jane.pem");
    std::fs::write(&file, pem + &key.serialize_pem()).unwrap();
    running
        .ok(&format!(
            "config set-credentials jane --client-certificate={0} --client-key={0}",
            file.display()
        ))
        .await;
    let mut review: Value =
        serde_json::from_str(&running.ok("--user=jane auth whoami -o json").await).unwrap();
    let user = review["status"]["userInfo"].as_object_mut().unwrap();
    let extra = user.remove("extra").unwrap();
    let id = extra["authentication.kubernetes.io/credential-id"][0].as_str();
    assert!(id.unwrap().starts_with("X509SHA256="));
    assert_eq!(
        review["status"]["userInfo"],
        json!({"username": "jane", "groups": ["developers", "system:authenticated"]})
    );

    running
        .decide(
            "old",
            json!({"type": "Denied", "status": "True", "lastUpdateTime": "2020-01-01T00:00:00Z"}),
        )
        .await;
    running
        .until::<CertificateSigningRequest>("old", Value::is_null)
        .await;
    let table = running.ok("get csr").await;
    assert!(
        table.contains("Approved,Issued") && table.ends_with("Pending"),
        "{table}"
    );
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signers_issue_no_identity_of_another_node_or_a_server() {
    let Some(running) = Running::start(24).await else {
        return;
    };
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let hash = format!(
        "sha256:{}",
        hex::encode(Sha256::digest(key.subject_public_key_info()))
    );
    for (node, keys) in [("own", hash.as_str()), ("other", "00")] {
        running
            .ok(&format!(
                "-n kube-node-lease create configmap node-keys.{node} --from-literal=keys={keys}"
            ))
            .await;
    }
    let cases = [
        (CLIENT, "system:node:node-a system:nodes", "--join"),
        (CLIENT, "a b raft.pintle.internal", "reserved"),
        (CLIENT, "a b *.Pintle.internal", "reserved"),
        (NODE, "system:node:node-a system:nodes", "not registered"),
        (NODE, "system:node:other system:nodes", "not registered"),
        (NODE, "system:node:own system:masters", "organization"),
        (NODE, "system:node:own system:nodes", "BEGIN CERTIFICATE"),
        (
            SERVING,
            "system:node:n system:nodes raft.pintle.internal",
            "reserved",
        ),
        (
            SERVING,
            "system:node:n system:nodes *.default.svc",
            "reserved",
        ),
        (SERVING, "system:node:n system:nodes 10.96.0.1", "reserved"),
        (
            SERVING,
            "system:node:n system:nodes web.default.svc",
            "BEGIN CERTIFICATE",
        ),
    ];
    for (index, (signer, subject, expected)) in cases.into_iter().enumerate() {
        let name = index.to_string();
        running.request(&name, signer, subject, &key).await;
        running
            .decide(&name, json!({"type": "Approved", "status": "True"}))
            .await;
        let status = running.outcome(&name).await;
        let outcome = status
            .get("certificate")
            .map_or_else(|| status.to_string(), decoded);
        assert!(outcome.contains(expected), "{subject}: {outcome}");
    }
    running.stop().await;
}
