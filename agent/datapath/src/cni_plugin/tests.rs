//! Requests as runtimes make them, and as none should.

use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;

const ENVIRONMENT: [(&str, &str); 4] = [
    ("CNI_CONTAINERID", "c1"),
    ("CNI_IFNAME", "eth0"),
    ("CNI_NETNS", "/run/netns/blue"),
    ("CNI_ARGS", "IgnoreUnknown=1"),
];

fn ask(command: &str, document: &Value) -> Result<Request, Refusal> {
    let variable = |name: &str| {
        let all = ENVIRONMENT.into_iter().chain([("CNI_COMMAND", command)]);
        all.filter(|(key, _)| *key == name)
            .map(|(_, value)| value.to_owned())
            .next()
    };
    Request::read(variable, document.to_string().as_bytes()).map_err(|refusal| *refusal)
}

fn config(version: &str) -> Value {
    json!({"cniVersion": version, "name": "net", "type": "pintle-cni", "runDir": "/run/x"})
}

fn attachment() -> Attachment {
    Attachment {
        network: "net".to_owned(),
        container: "c1".to_owned(),
        interface: "eth0".to_owned(),
    }
}

fn with(mut document: Value, key: &str, value: Value) -> Value {
    document[key] = value;
    document
}

#[test]
fn requests_of_every_version_are_read() {
    for version in Version::ALL {
        let request = ask("ADD", &config(version.as_str())).unwrap();
        assert_eq!(request.version, version);
        assert_eq!(request.run_dir, Some(PathBuf::from("/run/x")));
        let expected = Operation::Add {
            attachment: attachment(),
            netns: "/run/netns/blue".into(),
            previous: Map::new(),
            dns: None,
            bandwidth: Bandwidth::default(),
        };
        assert_eq!(request.operation, expected);
        let previous = json!({"ips": [{"address": "10.244.0.9/32"}, {"address": "fd00::1/64"}]});
        let check = ask(
            "CHECK",
            &with(config(version.as_str()), "prevResult", previous),
        );
        let valid = json!([{"containerID": "c1", "ifname": "eth0"}]);
        let gc = ask(
            "GC",
            &with(config(version.as_str()), VALID_ATTACHMENTS, valid),
        );
        let status = ask("STATUS", &config(version.as_str()));
        assert_eq!(check.is_ok(), version >= Version::V0_4_0);
        assert_eq!(gc.is_ok(), version >= Version::V1_1_0);
        assert_eq!(status.is_ok(), version >= Version::V1_1_0);
        if let Ok(check) = check {
            let expected = Operation::Check {
                attachment: attachment(),
                netns: "/run/netns/blue".into(),
                addresses: vec![
                    Ipv4Addr::new(10, 244, 0, 9).into(),
                    "fd00::1".parse().unwrap(),
                ],
            };
            assert_eq!(check.operation, expected);
        }
        if let Ok(gc) = gc {
            let expected = Operation::Gc {
                network: "net".to_owned(),
                valid: vec![attachment()],
            };
            assert_eq!(gc.operation, expected);
        }
    }
    let version = ask("VERSION", &json!({"cniVersion": "0.2.0"})).unwrap();
    let Operation::Version { asked } = version.operation else {
        panic!("{version:?}");
    };
    assert_eq!(versions(&asked)["cniVersion"], "0.2.0");
}

#[test]
fn a_limit_is_a_capability() {
    let limits = json!({"bandwidth": {"ingressRate": 8_000, "egressRate": 0, "ingressBurst": 9}});
    let request = ask("ADD", &with(config("1.0.0"), "runtimeConfig", limits)).unwrap();
    let Operation::Add { bandwidth, .. } = request.operation else {
        panic!("{request:?}");
    };
    assert_eq!((bandwidth.ingress, bandwidth.egress), (Some(8_000), None));
    let limits = json!({"bandwidth": {"egressRate": "fast"}});
    let refusal = ask("ADD", &with(config("1.0.0"), "runtimeConfig", limits)).unwrap_err();
    assert_eq!(refusal.error.code, code::INVALID_CONFIGURATION);
}

#[test]
fn what_is_wrong_has_the_code_of_the_specification() {
    let new = config("1.1.0");
    let without = |key: &str| {
        let mut document = new.clone();
        document.as_object_mut().unwrap().remove(key);
        document
    };
    for (command, document, code, words) in [
        ("ADD", json!([]), code::DECODE, "expected a JSON object"),
        (
            "ADD",
            without("cniVersion"),
            code::INVALID_CONFIGURATION,
            "cniVersion",
        ),
        ("ADD", config("0.2.0"), code::INCOMPATIBLE_VERSION, "0.2.0"),
        ("ADD", config("9"), code::INCOMPATIBLE_VERSION, "1.1.0"),
        (
            "CHECK",
            config("0.3.1"),
            code::INCOMPATIBLE_VERSION,
            "requires CNI version 0.4.0",
        ),
        ("ADD", without("name"), code::INVALID_CONFIGURATION, "name"),
        (
            "DEL",
            with(new.clone(), "name", json!("a/b")),
            code::INVALID_CONFIGURATION,
            "name",
        ),
        (
            "ADD",
            with(new.clone(), "ipam", json!({"type": "x"})),
            code::UNSUPPORTED_FIELD,
            "ipam",
        ),
        (
            "ADD",
            with(new.clone(), "runDir", json!("run")),
            code::INVALID_CONFIGURATION,
            "runDir",
        ),
        (
            "CHECK",
            new.clone(),
            code::INVALID_CONFIGURATION,
            "prevResult",
        ),
        (
            "GC",
            new.clone(),
            code::INVALID_CONFIGURATION,
            VALID_ATTACHMENTS,
        ),
        ("EAT", new.clone(), code::INVALID_ENVIRONMENT, "CNI_COMMAND"),
    ] {
        let refusal = ask(command, &document).unwrap_err();
        let said = refusal.error.to_string();
        assert_eq!(refusal.error.code, code, "{command} {document}: {said}");
        assert!(said.contains(words), "{said}");
    }
    // Nothing is refused to who cleans up.
    assert!(ask("DEL", &with(new.clone(), "ipam", json!({}))).is_ok());
    let nothing = Request::read(|_| None, b"{}").unwrap_err();
    assert!(nothing.error.message.ends_with("missing: CNI_COMMAND"));
    let bare = |name: &str| (name == "CNI_COMMAND").then(|| "ADD".to_owned());
    let bare = Request::read(bare, new.to_string().as_bytes()).unwrap_err();
    let missing = "missing: CNI_CONTAINERID, CNI_IFNAME, CNI_NETNS";
    assert!(bare.error.message.ends_with(missing), "{bare}");
    let old = ask("CHECK", &config("0.3.1")).unwrap_err();
    assert_eq!(
        old.version, "0.3.1",
        "answered in the version of the question"
    );
}

#[test]
fn the_result_has_what_was_there_and_what_is_new() {
    let connection = Connection {
        address: Ipv4Addr::new(10, 244, 0, 9),
        gateway: Ipv4Addr::new(10, 244, 0, 1),
        ipv6: Some(("fd00::9".parse().unwrap(), "fd00::1".parse().unwrap())),
        mtu: 1_500,
        hardware: [0x0a, 0x70, 10, 244, 0, 9],
        host_interface: "pt1".to_owned(),
        host_hardware: [0x0a, 0x71, 10, 244, 0, 9],
        routes: vec![crate::cidr::ALL_V4, "::/0".parse().unwrap()],
        resolver: Some(Ipv4Addr::new(10, 96, 0, 10)),
    };
    let answer = |version, previous: Value| {
        let Value::Object(previous) = previous else {
            panic!("{previous}");
        };
        added(version, &attachment(), "/ns", &connection, previous, None)
    };
    let expected = json!({
        "cniVersion": "0.4.0",
        "interfaces": [
            {"name": "pt1", "mac": "0a:71:0a:f4:00:09"},
            {"name": "eth0", "mac": "0a:70:0a:f4:00:09", "sandbox": "/ns"},
        ],
        "ips": [{
            "version": "4", "address": "10.244.0.9/32", "gateway": "10.244.0.1", "interface": 1,
        }, {
            "version": "6", "address": "fd00::9/128", "gateway": "fd00::1", "interface": 1,
        }],
        "routes": [
            {"dst": "0.0.0.0/0", "gw": "10.244.0.1"}, {"dst": "::/0", "gw": "fd00::1"},
        ],
        "dns": {"nameservers": ["10.96.0.10"]},
    });
    assert_eq!(answer(Version::V0_4_0, json!({})), expected);
    let before = json!({
        "interfaces": [{"name": "other0"}],
        "ips": [{"address": "192.0.2.1/24", "interface": 0}],
        "dns": {"domain": "example.com"},
    });
    let both = answer(Version::V1_1_0, before.clone());
    assert_eq!(both["interfaces"][0], before["interfaces"][0]);
    assert_eq!(both["interfaces"][2]["mtu"], 1_500);
    assert_eq!(both["ips"][0], before["ips"][0]);
    assert_eq!(both["ips"][1]["interface"], 2);
    assert_eq!(both["ips"][1].get("version"), None);
    assert_eq!(both["dns"], before["dns"]);
}

/// Any document, more often one with keys that mean something.
fn document() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "[ -~]{0,8}".prop_map(Value::from),
        prop::sample::select(vec!["0.3.1", "0.4.0", "1.0.0", "1.1.0", "/run/x", "net"])
            .prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 40, 6, |inner| {
        let key = prop_oneof![
            prop::sample::select([&KNOWN[..], &[VALID_ATTACHMENTS, "ips", "address"]].concat())
                .prop_map(str::to_owned),
            "[a-z]{1,4}",
        ];
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map(key, inner, 0..8)
                .prop_map(|map| Value::Object(map.into_iter().collect())),
        ]
    })
}

proptest! {
    /// Whatever comes is a request that can be carried out, or a refusal with a code and words.
    #[test]
    fn anything_is_answered(
        document in document(),
        command in prop::sample::select(vec!["ADD", "DEL", "CHECK", "GC", "STATUS", "VERSION", ""]),
        container in "[ -~]{0,6}",
        interface in "\\PC{0,18}",
        cut in 0_usize..400,
    ) {
        let variable = |name: &str| match name {
            "CNI_COMMAND" => Some(command.to_owned()),
            "CNI_CONTAINERID" => Some(container.clone()),
            "CNI_IFNAME" => Some(interface.clone()),
            _ => Some("/ns".to_owned()),
        };
        let text = document.to_string();
        let bytes = &text.as_bytes()[..cut.min(text.len())];
        for input in [text.as_bytes(), bytes] {
            match Request::read(variable, input) {
                Ok(request) => {
                    if let Operation::Add { attachment, .. } = request.operation {
                        prop_assert!(is_interface(&attachment.interface));
                        prop_assert!(is_identifier(&attachment.container));
                        prop_assert!(is_identifier(&attachment.network));
                    }
                }
                Err(refusal) => {
                    prop_assert!((1..=11).contains(&refusal.error.code));
                    prop_assert!(!refusal.error.message.is_empty());
                }
            }
        }
    }
}
