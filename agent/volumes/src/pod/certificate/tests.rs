//! A pod's certificate through its life, with a manual clock and a fake API.

use std::os::unix::fs::PermissionsExt as _;

use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use parking_lot::Mutex;
use pintle_kube_codec::Codec as _;
use pintle_proto::node::request::Request;
use pintle_proto::node::{Change, Delta, Resource, api_call};
use pintle_util::error::chain;
use pintle_util::{der, pem};
use pintle_view::{Clock, ClusterState, RequestError, clock, testing};
use serde_json::{Value, json};

use super::*;
use crate::VolumeConfig;
use crate::downward::Downward;
use crate::kubelet_dir::KubeletDir;
use crate::logs::LogDir;

const MINUTE: Duration = Duration::from_mins(1);

#[derive(Default)]
struct Api {
    is_away: bool,
    /// Every request that was created.
    created: Vec<PodCertificateRequest>,
}

impl Api {
    /// Only the view has a request that still exists.
    fn respond(&mut self, request: Request) -> Result<bytes::Bytes, RequestError> {
        let Request::ApiCall(call) = request else {
            panic!("{request:?}");
        };
        if self.is_away {
            return Err(RequestError::Disconnected);
        } else if call.group_resource == "serviceaccounts" {
            let account = json!({"metadata": {"name": call.name, "uid": "account"}});
            return Ok(account.to_string().into());
        } else if call.verb() == api_call::Verb::Get {
            return Err(RequestError::refused(br#"{"code": 404}"#));
        }
        let mut created = PodCertificateRequest::from_json(&call.body).unwrap();
        created.metadata.name = Some(format!("req-{}", self.created.len()));
        self.created.push(created.clone());
        Ok(created.to_json().unwrap().into())
    }
}

struct Bench {
    volumes: Volumes,
    api: Arc<Mutex<Api>>,
    pod: Pod,
    warnings: Mutex<Vec<String>>,
    _directory: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let config = VolumeConfig {
            pods_dir: directory.path().join("pods"),
            memory_dir: directory.path().join("memory"),
            kubelet_dir: KubeletDir::new(&directory.path().join("kubelet")),
            log_dir: LogDir::default(),
            cluster_domain: String::new(),
            cluster_dns: [192, 0, 2, 1].into(),
        };
        let state = ClusterState::new();
        let node = Change {
            resource: Resource::Node.into(),
            object: json!({"metadata": {"name": "n", "uid": "node"}})
                .to_string()
                .into(),
            ..Change::default()
        };
        state.apply(&Delta {
            changes: vec![node],
            ..Delta::default()
        });
        let api = Arc::new(Mutex::new(Api::default()));
        let shared = api.clone();
        let control_plane = testing::control_plane(move |request| shared.lock().respond(request));
        let certificate = json!({"signerName": "a.b/c", "keyType": "ED25519", "maxExpirationSeconds": 3600,
            "userAnnotations": {"a.b/d": "e"}, "credentialBundlePath": "both", "keyPath": "key", "certificateChainPath": "chain"});
        let volume =
            |name: &str, source: Value| json!({"name": name, "projected": {"sources": [source]}});
        let mounts = ["trust", "own"].map(|name| json!({"name": name, "mountPath": name}));
        let pod = json!({"metadata": {"namespace": "a", "name": "p", "uid": "pod"}, "spec": {
        "serviceAccountName": "s", "containers": [{"name": "c", "volumeMounts": mounts}], "volumes": [
            volume("trust", json!({"clusterTrustBundle": {"name": "roots", "path": "ca"}})),
            volume("own", json!({"podCertificate": certificate})),
        ]}});
        let mut bundle = ClusterTrustBundle::default();
        bundle.metadata.name = Some("roots".to_owned());
        bundle.spec.trust_bundle = leaf(100);
        state.put_storage(&bundle);
        Self {
            volumes: Volumes::build(config, state, control_plane, Clock::manual(0)).unwrap(),
            api,
            pod: Pod::from_json_value(&pod).unwrap(),
            warnings: Mutex::default(),
            _directory: directory,
        }
    }

    /// A bench whose pod has its first certificate, which is due after 30 minutes and expires after 60.
    async fn running() -> Self {
        let bench = Self::new();
        let error = bench.prepare().await.unwrap_err();
        assert!(
            error.contains("credential bundle is not issued yet"),
            "{error}"
        );
        bench.complete(0, "Issued");
        assert_eq!(bench.prepare().await, Ok(Some(30)));
        bench
    }

    /// In how many minutes to prepare again.
    async fn prepare(&self) -> Result<Option<u64>, String> {
        // Each version of a volume is named after its time.
        self.volumes.clock.advance(Duration::from_millis(1));
        let warn = |reason: &str, _: String| self.warnings.lock().push(reason.to_owned());
        let downward = Downward::default();
        let prepared = self.volumes.prepare(&self.pod, &downward, &warn).await;
        let due = prepared.map_err(|error| chain(&error))?.refresh_at;
        Ok(due.map(|at| self.volumes.clock.until(at).as_secs().div_ceil(60)))
    }

    async fn after(&self, minutes: u32) -> Result<Option<u64>, String> {
        self.volumes.clock.advance(minutes * MINUTE);
        self.prepare().await
    }

    /// Delivers a request as it was created.
    fn deliver(&self, index: usize) {
        (self.volumes.state).put_storage(&self.api.lock().created[index]);
    }

    fn complete(&self, index: usize, kind: &str) {
        let at = |minutes: u32| clock::add(self.volumes.clock.now(), minutes * MINUTE).to_string();
        let condition = json!({"type": kind, "status": "True", "reason": "Why", "message": "so", "lastTransitionTime": at(0)});
        let status = json!({"conditions": [condition], "beginRefreshAt": at(30), "notAfter": at(60),
            "certificateChain": format!("a comment\n{}", leaf(index))});
        self.api.lock().created[index].status = serde_json::from_value(status).unwrap();
        self.deliver(index);
    }

    fn read(&self, volume: &str, path: &str) -> String {
        std::fs::read_to_string(self.volumes.memory_path("pod", volume).join(path)).unwrap()
    }

    fn requests(&self) -> usize {
        self.api.lock().created.len()
    }
}

fn leaf(number: usize) -> String {
    pem::encode(pem::CERTIFICATE, &number.to_be_bytes())
}

#[test]
fn every_key_type_has_a_first_version_key_and_an_empty_request() {
    for key_type in [
        "RSA3072",
        "RSA4096",
        "ECDSAP256",
        "ECDSAP384",
        "ECDSAP521",
        "ED25519",
    ] {
        let key = key::generate_now(key_type).unwrap();
        let private = pem::blocks(&key.private).remove(0).der;
        assert_eq!(der::members(&private).unwrap()[0], [2, 1, 0], "{key_type}");
        let info = der::members(der::members(&key.request).unwrap()[0]).unwrap();
        let pair = rcgen::KeyPair::from_pem(&key.private).unwrap();
        let public = rcgen::PublicKeyData::subject_public_key_info(&pair);
        assert_eq!(
            info[1..],
            [&[0x30, 0][..], &public, &[0xa0, 0]],
            "{key_type}"
        );
    }
    assert!(key::generate_now("RSA1024").is_err());
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_rotated_with_a_new_key_when_it_is_due() {
    let bench = Bench::running().await;
    let key = bench.read("own", "key");
    assert_eq!(bench.read("own", "both"), key.clone() + &leaf(0));
    assert_eq!(bench.read("trust", "ca"), leaf(100));
    let request = bench.api.lock().created[0].to_json_value().unwrap();
    let mut spec = request["spec"].clone();
    spec["stubPKCS10Request"].take();
    assert_eq!(
        spec,
        json!({"signerName": "a.b/c", "podName": "p", "podUID": "pod", "serviceAccountName": "s",
            "serviceAccountUID": "account", "nodeName": "n", "nodeUID": "node", "maxExpirationSeconds": 3600,
            "unverifiedUserAnnotations": {"a.b/d": "e"}, "stubPKCS10Request": null})
    );
    assert_eq!(request["metadata"]["ownerReferences"][0]["uid"], "pod");

    assert_eq!((bench.after(29).await, bench.requests()), (Ok(Some(1)), 1));
    assert_eq!((bench.after(1).await, bench.requests()), (Ok(Some(10)), 2));
    assert_eq!(bench.read("own", "key"), key);
    bench.complete(1, "Issued");
    assert_eq!(bench.prepare().await, Ok(Some(30)));
    assert_eq!(bench.read("own", "chain"), leaf(1));
    assert_ne!(bench.read("own", "key"), key);
    assert!(bench.warnings.lock().is_empty());

    bench.volumes.release(&bench.pod, "pod").await.unwrap();
    assert!(bench.volumes.certificates.0.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_prompt_signer_causes_no_failed_mount() {
    let mut bench = Bench::new();
    let user = rustix::process::getuid().as_raw();
    let spec = bench.pod.spec.as_mut().unwrap();
    let context = json!({"runAsUser": user});
    spec.containers[0].security_context = serde_json::from_value(context).unwrap();
    let signer = async {
        while bench.requests() == 0 {
            tokio::task::yield_now().await;
        }
        bench.complete(0, "Issued");
    };
    assert_eq!(tokio::join!(bench.prepare(), signer).0, Ok(Some(30)));
    let key = bench.volumes.memory_path("pod", "own").join("key");
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test(start_paused = true)]
async fn the_certificate_of_an_unused_volume_is_requested_but_not_awaited() {
    let mut bench = Bench::new();
    bench.pod.spec.as_mut().unwrap().containers[0].volume_mounts = None;
    assert_eq!(bench.prepare().await, Ok(None));
    assert_eq!(bench.requests(), 1);
    assert!(!bench.volumes.memory_path("pod", "own").exists());
}

#[tokio::test(start_paused = true)]
async fn a_deleted_request_is_made_again_and_a_denial_is_final() {
    let bench = Bench::new();
    bench.prepare().await.unwrap_err();
    bench.deliver(0);
    bench.prepare().await.unwrap_err();
    assert_eq!(bench.requests(), 1);
    (bench.volumes.state).remove_storage::<PodCertificateRequest>("a/req-0");
    bench.prepare().await.unwrap_err();
    bench.complete(1, "Denied");
    for minutes in [0, 60] {
        let error = bench.after(minutes).await.unwrap_err();
        let message = r#"was permanently denied: reason="Why" message="so""#;
        assert!(error.ends_with(message), "{error}");
    }
    assert_eq!(bench.requests(), 2);
    assert_eq!(*bench.warnings.lock(), ["Denied"]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_keeps_its_files_when_a_rotation_fails() {
    let bench = Bench::running().await;
    bench.after(30).await.unwrap();
    bench.complete(1, "Failed");
    for (minutes, next) in [(0, Some(10)), (10, Some(20)), (20, None)] {
        assert_eq!(bench.after(minutes).await, Ok(next));
    }
    assert_eq!(bench.read("own", "chain"), leaf(0));
    let expected = [
        "Failed",
        "CertificateOverdueForRefresh",
        "CertificateExpired",
    ];
    assert_eq!(*bench.warnings.lock(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_keeps_the_files_until_it_has_others() {
    let mut bench = Bench::running().await;
    let before = bench.read("own", "both");
    bench.volumes.certificates = Pods::default();
    bench.api.lock().is_away = true;
    assert_eq!(bench.prepare().await, Ok(Some(1)));
    bench.api.lock().is_away = false;
    bench.after(1).await.unwrap();
    assert_eq!(bench.read("own", "both"), before);

    // The loss of another volume's bundle neither empties that volume nor stops the rotation.
    (bench.volumes.state).remove_storage::<ClusterTrustBundle>("roots");
    bench.complete(1, "Issued");
    let error = bench.prepare().await.unwrap_err();
    assert!(
        error.ends_with(r#"ClusterTrustBundle "roots" not found"#),
        "{error}"
    );
    assert_eq!(bench.read("trust", "ca"), leaf(100));
    assert_eq!(bench.read("own", "chain"), leaf(1));
}

#[tokio::test(start_paused = true)]
async fn a_rotation_without_a_session_is_retried_soon_and_then_less_often() {
    let mut bench = Bench::running().await;
    bench.volumes.certificates = Pods::default();
    bench.api.lock().is_away = true;
    let (volumes, downward) = (&bench.volumes, Downward::default());
    for seconds in [1, 2, 4, 8, 16, 30, 30] {
        volumes.clock.advance(Duration::from_millis(1));
        let prepared = volumes.prepare(&bench.pod, &downward, &|_, _| {}).await;
        let wait = volumes.clock.until(prepared.unwrap().refresh_at.unwrap());
        assert_eq!(wait, Duration::from_secs(seconds));
        volumes.clock.advance(wait);
    }
}
