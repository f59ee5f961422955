//! Runs `tests/conformance/certificates.yaml` with its variables, and a signer for its pods.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;

use super::*;
use crate::pod_certificates::Signer;

/// As in upstream's test.
const MANY: usize = 150;

/// The script in which a pod mounts many bundles: in one volume, in a volume each, and in one file.
fn many_bundles() -> Value {
    let (mut steps, mut sources, mut cas) = (Vec::new(), Vec::new(), Vec::new());
    for index in 0..MANY {
        let (name, ca) = (
            format!("example.com:many:{index:03}"),
            Signer::generate().pem(),
        );
        let bundle = json!({"metadata": {"name": name}, "spec": {"signerName": "example.com/many", "trustBundle": ca}});
        steps.push(json!({"send": "POST /apis/certificates.k8s.io/v1/clustertrustbundles", "body": bundle}));
        sources.push(json!({"clusterTrustBundle": {"name": name, "path": format!("{index:03}")}}));
        cas.push(ca);
    }
    let joined = json!({"clusterTrustBundle": {"signerName": "example.com/many", "labelSelector": {}, "path": "all"}});
    let each = sources.chunks(1).enumerate();
    let (volumes, mounts): (Vec<_>, Vec<_>) = each
        .map(|(index, own)| (format!("each-{index:03}"), json!(own)))
        .chain([
            ("one".to_owned(), json!(sources)),
            ("joined".to_owned(), json!([joined])),
        ])
        .map(|(name, sources)| {
            let mount = json!({"name": name, "mountPath": format!("/b/{name}")});
            (
                json!({"name": name, "projected": {"sources": sources}}),
                mount,
            )
        })
        .unzip();
    let container = json!({"name": "c", "image": "busybox:1.36", "command": ["sh", "-c", "cat /b/*/*"], "volumeMounts": mounts});
    let pod = json!({"metadata": {"name": "a"}, "spec": {"restartPolicy": "Never", "volumes": volumes, "containers": [container]}});
    steps.extend([
        json!({"send": "POST /api/v1/~/pods", "body": pod}),
        json!({"send": "GET /api/v1/~/pods/a", "has": {"status": {"phase": "Succeeded"}}}),
        json!({"send": "GET /api/v1/~/pods/a/log", "text": cas.concat().repeat(3)}),
    ]);
    steps.into()
}

pub(super) fn run(admin: &pintle_lab::Api) {
    let (signer, now) = (Signer::generate(), || Timestamp::now().as_second());
    let stub = rcgen::CertificateParams::default()
        .serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let stub = Value::from(STANDARD.encode(stub.unwrap().der()));
    let spec = json!({"podName": "a", "maxExpirationSeconds": 3600, "stubPKCS10Request": stub});
    let (live, dead) = (Signer::generate().pem(), Signer::generate().pem());
    let file = workspace().join("tests/conformance/certificates.yaml");
    let mut source = std::fs::read_to_string(file).unwrap();
    for (name, value) in [
        ("$SIGNER", signer.pem().into()),
        ("$BOTH", json!(live.clone() + &dead)),
        ("$LIVE", live.into()),
        ("$DEAD", dead.into()),
        ("$ISSUED", signer.status(&spec, now())),
        ("$STUB", stub),
        ("$MANY", many_bundles()),
    ] {
        source = source.replace(name, &value.to_string());
    }
    std::thread::scope(|scope| {
        let scripts = scope.spawn(|| run_source(admin, &source));
        let mut api = admin.clone();
        while !scripts.is_finished() {
            signer.issue(&mut api, now());
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}
