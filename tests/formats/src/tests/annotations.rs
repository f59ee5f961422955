//! The Node annotations on which fencing and traffic failover depend.

use k8s_openapi::api::core::v1::{Node, NodeSystemInfo};
use pintle_fencing::record::{RECORD, REPORT, Record, Report};
use pintle_kube_types::reachability;
use pintle_util::formats::{FENCING_RECORD, FENCING_REPORT, UNREACHABLE_PEERS};
use serde_json::json;

use crate::{self as samples, value};

fn node(key: &str, json: &[u8]) -> Node {
    let info = NodeSystemInfo {
        boot_id: "b".to_owned(),
        ..NodeSystemInfo::default()
    };
    let annotations = json!({key: str::from_utf8(json).unwrap()});
    let node = json!({"metadata": {"annotations": annotations}, "status": {"nodeInfo": info}});
    serde_json::from_value(node).unwrap()
}

fn as_version_2(json: &[u8]) -> Vec<u8> {
    let mut fields = value(json);
    fields["format"] = 2.into();
    fields.to_string().into_bytes()
}

#[test]
fn samples_of_the_fencing_record() {
    let samples = samples::of(FENCING_RECORD, "json");
    for sample in samples.read() {
        let record = Record::of(&node(RECORD, &sample)).unwrap().unwrap();
        let record = Record {
            is_tied: true,
            ..record
        };
        samples.assert_written_json(record.encode().as_bytes());
        Record::of(&node(RECORD, &as_version_2(&sample))).unwrap_err();
    }
    samples.assert_later_is_refused(|json| Record::of(&node(RECORD, json)));
}

#[test]
fn samples_of_the_fencing_report() {
    let record = node(RECORD, &samples::of(FENCING_RECORD, "json").read()[0]);
    let record = Record::of(&record).unwrap().unwrap();
    let samples = samples::of(FENCING_REPORT, "json");
    for sample in samples.read() {
        let report = Report::of(&node(REPORT, &sample)).unwrap();
        let report = Report {
            asks_to_disarm: true,
            ..report
        };
        samples.assert_written_json(report.encode().as_bytes());
        assert_eq!(record.armed(Some(&report)), Some(15));
        let newer = Report::of(&node(REPORT, &as_version_2(&sample)));
        assert_eq!(record.armed(newer.as_ref()), None);
    }
}

/// One of the peers is named `format`.
#[test]
fn samples_of_the_unreachable_peers() {
    let read = |json: &[u8]| reachability::Report::of(&node(reachability::REPORT, json));
    let samples = samples::of(UNREACHABLE_PEERS, "json");
    for sample in samples.read() {
        let patch = read(&sample).patch();
        let written = &patch["metadata"]["annotations"][reachability::REPORT];
        samples.assert_written_json(written.as_str().unwrap().as_bytes());
        assert!(read(&as_version_2(&sample)).0.is_empty());
    }
}
