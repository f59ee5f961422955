//! Settings from the servers and in the checkpoint.

use pintle_kube_types::balancing::Forwarding;
use pintle_proto::node::{Change, NodeSettings, Resource, node_settings};
use serde_json::{Value, json};

use super::*;
use crate::ClusterState;
use crate::checkpoint::Checkpoint;

/// WireGuard, DSR, the number of listeners, `apiAddress`, strict policies, and the password of neighbor `tor`.
type Seen = (Option<bool>, bool, usize, bool, bool, Option<String>);

fn seen(state: &ClusterState) -> Seen {
    let network = match state.cluster().into_iter().next() {
        Some(ClusterChange::Settings(network)) => network,
        _ => NetworkSettings::default(),
    };
    let is_strict = |it: &PolicyChange| matches!(it, PolicyChange::Strict(Some(_)));
    let password = state.watch_bgp().borrow().passwords.get("tor").cloned();
    (
        state.wireguard(),
        network.forwarding == Forwarding::Dsr,
        network.server_endpoints.len(),
        network.api_address.is_some(),
        state.policies().iter().any(is_strict),
        password.map(|it| String::from_utf8(it).unwrap()),
    )
}

fn all_on(password: Option<&str>) -> Seen {
    (Some(true), true, 2, true, true, password.map(str::to_owned))
}

fn change(resource: Resource, key: &str, object: &Value) -> Change {
    Change {
        resource: resource.into(),
        key: key.to_owned(),
        object: object.to_string().into(),
        ..Change::default()
    }
}

/// A snapshot as the checkpoint of every release stores it.
fn released() -> Delta {
    let service = json!({"metadata": {"annotations": {
        "pintle.io/wireguard": "true",
        "pintle.io/usual-forwarding": "dsr",
        "pintle.io/server-endpoints": "192.0.2.1:6443,192.0.2.9:6443",
        "pintle.io/api-address": "192.0.2.9:6443",
    }}});
    let mark = json!({"pintle.io/strict-egress": "10.96.0.10,10.244.0.0/16"});
    let policy = json!({"metadata": {"annotations": mark}});
    let secret = json!({"data": {"tor": "b2xk"}});
    Delta {
        revision: 1,
        snapshot: true,
        changes: vec![
            change(Resource::Service, "default/kubernetes", &service),
            change(Resource::NetworkPolicy, "d/p", &policy),
            change(Resource::Secret, ":bgp/node", &secret),
        ],
        ..Delta::default()
    }
}

/// The same settings as a message, without objects.
fn typed(password: Option<&'static str>) -> Delta {
    let passwords = password.map(|it| ("tor".to_owned(), it.into()));
    let settings = NodeSettings {
        network: Some(node_settings::Network {
            wireguard: Some(true),
            dsr: true,
            server_endpoints: vec!["192.0.2.1:6443".into(), "192.0.2.9:6443".into()],
            api_address: Some("192.0.2.9:6443".into()),
        }),
        strict_dns: Some(node_settings::StrictDns {
            address: "10.96.0.10".into(),
            pod_cidr: "10.244.0.0/16".into(),
        }),
        bgp_passwords: passwords.into_iter().collect(),
        ..NodeSettings::default()
    };
    Delta {
        revision: 2,
        settings: Some(settings),
        ..Delta::default()
    }
}

#[test]
fn the_first_session_after_a_restart_repeats_no_setting() {
    let state = ClusterState::new();
    state.apply(&released());
    assert_eq!(seen(&state), all_on(Some("old")));
    let (mut cluster, mut policies) = (state.subscribe_cluster(), state.subscribe_policies());
    while cluster.try_recv().is_ok() || policies.try_recv().is_ok() {}

    let snapshot = Delta {
        snapshot: true,
        ..typed(Some("new"))
    };
    for delta in [snapshot, Delta::default()] {
        state.apply(&delta);
        assert_eq!(seen(&state), all_on(Some("new")));
    }
    while let Ok(change) = cluster.try_recv() {
        assert!(!matches!(change, ClusterChange::Settings(_)));
    }
    while let Ok(batch) = policies.try_recv() {
        assert!(!batch.iter().any(|it| matches!(it, PolicyChange::Strict(_))));
    }
}

#[test]
fn unknown_or_invalid_settings_keep_their_values() {
    let state = ClusterState::new();
    let apply = |edit: fn(&mut NodeSettings)| {
        let mut delta = typed(None);
        edit(delta.settings.as_mut().unwrap());
        state.apply(&delta);
        seen(&state)
    };
    assert_eq!(apply(|_| {}), all_on(None));
    let invalid = apply(|it| it.strict_dns = Some(node_settings::StrictDns::default()));
    assert_eq!(invalid, all_on(None));
    let deleted = apply(|it| it.network = None);
    assert_eq!(deleted, (None, true, 2, true, true, None));
    let recreated = apply(|it| it.network = Some(node_settings::Network::default()));
    assert_eq!(recreated, (None, false, 2, false, true, None));
}

#[test]
fn a_password_that_the_server_cannot_read_stays() {
    let state = ClusterState::new();
    let steps = [
        (Some(""), None),
        (Some("secret"), Some("secret")),
        (Some(""), Some("secret")),
        (None, None),
    ];
    for (sent, expected) in steps {
        state.apply(&typed(sent));
        assert_eq!(seen(&state), all_on(expected));
    }
}

#[test]
fn the_checkpoint_keeps_the_settings_as_the_last_release_reads_them() {
    let dir = tempfile::tempdir().unwrap();
    let (log, key) = (dir.path().join("log"), dir.path().join("key"));
    let start = || {
        let state = ClusterState::new();
        let checkpoint = Checkpoint::open(log.clone(), key.clone(), &state).unwrap();
        (checkpoint, state)
    };
    let (mut checkpoint, state) = start();
    let mut snapshot = Delta {
        settings: typed(Some("first")).settings,
        ..released()
    };
    let changes = &mut snapshot.changes;
    changes.retain(|it| it.resource() != Resource::Secret);
    for delta in [snapshot, typed(Some("secret"))] {
        assert!(state.apply(&delta));
        checkpoint.append(&delta, &state).unwrap();
    }
    let stored = String::from_utf8_lossy(&std::fs::read(&log).unwrap()).into_owned();
    assert!(stored.contains(r#""pintle.io/wireguard":"true""#));
    assert!(stored.contains(r#""pintle.io/strict-egress":"10.96.0.10,10.244.0.0/16""#));
    assert!(!stored.contains("secret") && !stored.contains("c2VjcmV0"));

    let (mut checkpoint, state) = start();
    assert_eq!(seen(&state), all_on(Some("secret")));
    assert_eq!(checkpoint.resume_revision(&state), 2);
    let secret = state.secret(":bgp", "node").unwrap();
    assert_eq!(secret.data.as_ref().unwrap()["tor"].0, b"secret");

    // The session resumes, and the password was removed meanwhile.
    assert!(state.apply(&typed(None)));
    checkpoint.append(&typed(None), &state).unwrap();
    assert_eq!(seen(&start().1), all_on(None));
}
