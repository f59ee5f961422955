//! A pod's certificate and trust bundle on a real node, with the test as their signer.

use std::process::Command;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use nix::sys::signal::Signal;
use pintle_lab::{Api, Request};
use pintle_util::der;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    SubjectPublicKeyInfo,
};
use serde_json::{Value, json};

use crate::harness::node::{Node, text};

const GROUP: &str = "/apis/certificates.k8s.io/v1";
/// From a certificate's issuance to its `beginRefreshAt`.
const REFRESH_SECONDS: i64 = 20 * 60;
const POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: 'busybox:1.36', command: [sleep, '3600'], volumeMounts: [{name: tls, mountPath: /tls}]}]
  volumes:
    - name: tls
      projected:
        sources:
          - podCertificate: {signerName: example.com/pods, keyType: ECDSAP256, keyPath: key, certificateChainPath: chain}
          - clusterTrustBundle: {signerName: example.com/pods, labelSelector: {}, path: ca}
          - clusterTrustBundle: {signerName: kubernetes.io/kube-apiserver-serving, labelSelector: {}, path: api}
";

/// A CA that issues certificates for the DNS name `POD.test`.
pub struct Signer(CertifiedIssuer<'static, KeyPair>);

impl Signer {
    pub fn generate() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "signer");
        Self(
            CertifiedIssuer::self_signed(
                params,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        )
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// The status for a request with this spec. `now` is the server's Unix time.
    pub fn status(&self, spec: &Value, now: i64) -> Value {
        let stub = spec["stubPKCS10Request"].as_str().unwrap();
        let stub = STANDARD.decode(stub).unwrap();
        let info = der::members(der::members(&stub).unwrap()[0]).unwrap();
        let lifetime = spec["maxExpirationSeconds"].as_i64().unwrap();
        let [start, refresh, end] = [-60, REFRESH_SECONDS, lifetime - 60]
            .map(|seconds| Timestamp::from_second(now + seconds).unwrap());
        let name = format!("{}.test", spec["podName"].as_str().unwrap());
        let mut params = CertificateParams::new([name]).unwrap();
        params.not_before = SystemTime::from(start).into();
        params.not_after = SystemTime::from(end).into();
        let key = SubjectPublicKeyInfo::from_der(info[2]).unwrap();
        json!({
            "conditions": [{"type": "Issued", "status": "True", "reason": "Test", "message": "a", "lastTransitionTime": start}],
            "certificateChain": params.signed_by(&key, &self.0).unwrap().pem(),
            "notBefore": start, "beginRefreshAt": refresh, "notAfter": end,
        })
    }

    /// Issues the pending requests of the signer `example.com/pods`, and returns their chains.
    pub fn issue(&self, api: &mut Api, now: i64) -> Vec<String> {
        let own = format!(
            "{GROUP}/podcertificaterequests?fieldSelector=spec.signerName=example.com/pods"
        );
        let mut requests = api.list(&own).unwrap();
        requests.retain(|request| request["status"]["conditions"].is_null());
        let issue = |request: &Value| {
            let [namespace, name] =
                ["namespace", "name"].map(|it| request["metadata"][it].as_str().unwrap());
            let path =
                format!("{GROUP}/namespaces/{namespace}/podcertificaterequests/{name}/status");
            let status = self.status(&request["spec"], now);
            let patch = Request::new("PATCH", path, json!({"status": status}).to_string());
            api.call(&patch.content_type("application/merge-patch+json"))
                .unwrap();
            status["certificateChain"].as_str().unwrap().to_owned()
        };
        requests.iter().map(issue).collect()
    }
}

#[test]
fn a_certificate_is_issued_and_rotated_and_its_key_stays_in_memory() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    if !pintle_needs::programs(&["faketime"]) {
        return;
    }
    node.machine_mut().set_clock(0).unwrap();
    node.up();
    node.import_busybox();
    let admin = Api::new(&node.path("kubeconfig"), ([127, 0, 0, 1], 6443)).unwrap();
    let now = || Timestamp::now().as_second();
    let (signer, next) = (Signer::generate(), Signer::generate());
    let publish = |name: &str, signer: &Signer| {
        let bundle = json!({"metadata": {"name": format!("example.com:pods:{name}")},
            "spec": {"signerName": "example.com/pods", "trustBundle": signer.pem()}});
        let bundles = format!("{GROUP}/clustertrustbundles");
        admin.clone().create(&bundles, &bundle).unwrap();
    };
    let issue = |node: &Node, offset: i64| {
        let mut chains = Vec::new();
        node.wait("a request", |_| {
            chains = signer.issue(&mut admin.clone(), now() + offset);
            !chains.is_empty()
        });
        assert_eq!(chains.len(), 1);
        chains.remove(0)
    };
    let waits_for = |node: &Node, words: &str| {
        node.wait(words, |node| {
            let status = node.field(
                "pod/web",
                "{.status.containerStatuses[0].state.waiting.message}",
            );
            status.contains(words) && node.field("events", "{.items[*].message}").contains(words)
        });
    };
    let read = |node: &Node, file: &str| {
        text(&node.try_kubectl(&format!("exec web -- cat {file}")).stdout)
    };
    let has = |node: &Node, file: &str, content: &str| {
        node.wait(file, |node| read(node, file) == content);
    };

    node.apply(POD);
    waits_for(&node, r#"waiting for signer "example.com/pods""#);
    let issued_at = now();
    let first = issue(&node, 0);
    waits_for(&node, "matched zero ClusterTrustBundles");
    publish("1", &signer);
    has(&node, "/tls/chain", &first);
    let api_ca = read(
        &node,
        "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt",
    );
    assert_eq!(read(&node, "/tls/api"), api_ca);
    let first_key = read(&node, "/tls/key");
    let first_request = node.field("podcertificaterequests", "{.items[*].metadata.name}");
    let table = node.kubectl("get podcertificaterequests");
    assert!(table.contains("Issued"), "{table}");

    // The update of the bundle makes the pod's worker read the clock, and set its timer for the last seconds.
    let offset = issued_at + REFRESH_SECONDS - 5 - now();
    node.machine_mut().set_clock(offset).unwrap();
    node.wait("the node's clock", |_| {
        let probe = json!({"metadata": {"generateName": "clock-"}});
        let probe = admin
            .clone()
            .create("/api/v1/namespaces/default/configmaps?dryRun=All", &probe);
        let time = probe.unwrap()["metadata"]["creationTimestamp"].take();
        serde_json::from_value::<Timestamp>(time)
            .unwrap()
            .as_second()
            > now() + offset / 2
    });
    publish("2", &next);
    has(&node, "/tls/ca", &(signer.pem() + &next.pem()));
    let second = issue(&node, offset);
    has(&node, "/tls/chain", &second);
    let key = read(&node, "/tls/key");
    assert_ne!(key, first_key);

    node.restart(Signal::SIGKILL);
    node.wait("the first request is deleted, and a third made", |node| {
        let names = node.fields("podcertificaterequests", "{.items[*].metadata.name}");
        names.len() == 2 && !names.contains(&first_request)
    });
    has(&node, "/tls/key", &key);
    has(&node, "/tls/chain", &issue(&node, offset));
    assert_eq!(
        node.field("pod/web", "{.status.containerStatuses[0].restartCount}"),
        "0"
    );

    // The second line of each has the private scalar.
    let keys = [first_key, key, read(&node, "/tls/key")];
    let secrets = keys.each_ref().map(|key| key.lines().nth(2).unwrap());
    let mut grep = Command::new("grep");
    grep.args([
        "-rlsF",
        "--devices=skip",
        "--exclude-dir=rootfs",
        "--exclude-dir=kubelet",
        "-e",
    ]);
    grep.arg(secrets.join("\n"))
        .args([node.path("data"), node.path("run")]);
    let found = text(&grep.output().unwrap().stdout);
    assert_eq!(found.lines().count(), 1, "{found}");
    assert!(found.contains("/run/volumes/"), "{found}");
    let log = node.log();
    assert!(!secrets.iter().any(|secret| log.contains(secret)));
}
