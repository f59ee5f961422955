//! The comparison of the servers' settings. `cluster_config/tests.rs` has the end of an upgrade.

use std::time::Duration;

use pintle_kube_types::balancing::Forwarding;

use super::*;

fn words(text: &str) -> Vec<String> {
    text.split_terminator(',').map(str::to_owned).collect()
}

#[test]
fn a_server_without_a_setting_is_named() {
    let check = |settings: [Option<&str>; 2]| {
        let servers = [0, 1].map(|index| {
            let server = Announced {
                node: format!("n{index}"),
                version: "0.6.0".to_owned(),
                settings: settings[index].map(words),
                ..Announced::by(index.to_string())
            };
            (SocketAddr::from(([192, 0, 2, 1], 6443)), server)
        });
        let check = compare(SETTINGS, &servers, |it| it.settings.clone());
        check.map(|check| format!("{:?}: {}", check.health(), check.detail))
    };
    assert_eq!(check([Some(""), Some("")]), None);
    for (settings, expected) in [
        ([Some("a"), Some("a")], "Ok: a is set on n0, n1"),
        (
            [Some("b"), Some("a,b")],
            "Degraded: a is not set on n0; b is set on n0, n1",
        ),
        (
            [Some("a"), None],
            "Degraded: a is set on n0; no settings are reported by n1 (pintle 0.6.0)",
        ),
    ] {
        assert_eq!(check(settings).unwrap(), expected);
    }
}

#[test]
fn a_new_server_needs_one_of_the_values_of_each_setting() {
    let required = words("audit,life: 1d,life: 2d,secretsKeyFile");
    for (offered, expected) in [
        ("audit,life: 2d,secretsKeyFile,backup", ""),
        ("life: 3d,secretsKeyFile", "audit,life: 1d,life: 2d"),
    ] {
        assert_eq!(missing(&required, &words(offered)), words(expected));
    }
    let mut forced = required;
    waive(&mut forced);
    assert_eq!(forced, [SECRETS_KEY_FILE]);
}

#[test]
fn only_settings_that_differ_from_their_defaults_are_offered() {
    assert_eq!(offered(&ControlPlaneConfig::default()), words(""));
    let file = json!({"strictNetworkPolicy": false, "denyServiceExternalIPs": true});
    let config = ControlPlaneConfig {
        forwarding: Forwarding::Dsr,
        node_certificate_life: Duration::from_hours(48),
        cluster: Some(Spec::from_json(&file)),
        ..ControlPlaneConfig::default()
    };
    let expected = "forwarding: dsr,nodeCertificateLife: 2d,denyServiceExternalIPs";
    assert_eq!(offered(&config), words(expected));
}
