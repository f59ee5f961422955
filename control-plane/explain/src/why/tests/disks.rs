//! Claims whose data or disk is absent.

use super::*;

const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db},
    spec: {volumeName: v}, status: {phase: Bound}}";

#[test]
fn a_claim_whose_data_is_gone_is_not_healthy() {
    let created = "local.pintle.io/created: 'true',";
    let restoring = "local.pintle.io/created: 'true', backup.pintle.io/restore: 'true',";
    for (annotations, report, is_lost) in [
        (created, r#"{"volumes": ["other"]}"#, true),
        (created, r#"{"volumes": ["v"]}"#, false),
        (created, "{}", false),
        (restoring, r#"{"volumes": []}"#, false),
        ("", r#"{"volumes": []}"#, false),
    ] {
        let volume = format!(
            "{{apiVersion: v1, kind: PersistentVolume, spec: {{csi: {{driver: local.pintle.io, volumeHandle: v}}}},
              metadata: {{name: v, annotations: {{{annotations} local.pintle.io/node: n1}}}}}}"
        );
        let fake = cluster(&[CLAIM, &volume]);
        fake.serve("/api/v1/nodes/n1/proxy/disks", report);
        let text = ask(&fake, "persistentvolumeclaim/db").to_string();
        assert_eq!(
            text.contains("the data of the claim is missing"),
            is_lost,
            "{text}"
        );
    }
}

#[test]
fn a_claim_whose_class_names_no_nodes_disk_is_a_problem() {
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db},
        spec: {storageClassName: slow}, status: {phase: Pending}}";
    let class = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: slow}, provisioner: local.pintle.io,
        parameters: {disk: hdd}, volumeBindingMode: WaitForFirstConsumer}";
    let parts = ["needs the disk hdd, which no node has"];
    problem(
        &cluster(&[claim, class]),
        "persistentvolumeclaim/db",
        &[Code::ClaimUnbound],
        &parts,
    );
}
