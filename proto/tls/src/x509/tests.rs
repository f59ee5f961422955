//! Chains that Go accepts and refuses.

use pintle_util::der::{members, sequence};
use proptest::prelude::*;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, date_time_ymd,
};

use super::*;

const HOST: &str = "hook.default.svc";
/// 2030-01-01.
const NOW: i64 = 1_893_456_000;

type Edit = fn(&mut CertificateParams);

struct Made {
    der: CertificateDer<'static>,
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

fn make(
    name: &str,
    parent: Option<&Made>,
    key: KeyPair,
    edit: impl FnOnce(&mut CertificateParams),
) -> Made {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    edit(&mut params);
    let certificate = match parent {
        Some(parent) => params.signed_by(&key, &parent.issuer),
        None => params.self_signed(&key),
    };
    let certificate = certificate.unwrap();
    Made {
        der: certificate.der().clone(),
        pem: certificate.pem(),
        issuer: Issuer::new(params, key),
    }
}

fn ca(name: &str, parent: Option<&Made>, edit: impl FnOnce(&mut CertificateParams)) -> Made {
    make(
        name,
        parent,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            edit(params);
        },
    )
}

fn sans(params: &mut CertificateParams, names: &[&str]) {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
}

fn leaf(parent: Option<&Made>, edit: impl FnOnce(&mut CertificateParams)) -> Made {
    make(
        HOST,
        parent,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        |params| {
            sans(params, &[HOST]);
            edit(params);
        },
    )
}

fn critical(params: &mut CertificateParams, oid: &[u64], der: &[u8]) {
    let mut extension = CustomExtension::from_oid_content(oid, der.to_vec());
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

#[track_caller]
fn assert_fault(found: &str, fault: &str) {
    assert!(
        found.contains(fault) && found.is_empty() == fault.is_empty(),
        "expected {fault:?}: {found:?}"
    );
}

/// The error, or empty.
fn check(chain: &[&Made], roots: &[&Made]) -> String {
    let ders = |list: &[&Made]| list.iter().map(|it| it.der.clone()).collect::<Vec<_>>();
    let result = verify(&chain[0].der, &ders(&chain[1..]), &ders(roots), HOST, NOW);
    result.err().unwrap_or_default()
}

#[test]
fn a_leaf_may_be_a_ca_or_its_own_root() {
    let as_ca = |params: &mut CertificateParams| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    };
    let root = ca("root", None, |_| {});
    for own in [leaf(None, as_ca), leaf(None, |_| {})] {
        assert_eq!(check(&[&own], &[&root, &own]), "");
        assert_eq!(check(&[&own, &own], &[&root]), UNKNOWN_AUTHORITY);
    }
    let issued = leaf(Some(&root), as_ca);
    assert_eq!(check(&[&issued], &[&root]), "");
    assert_eq!(check(&[&issued], &[&issued]), "");
}

#[test]
fn every_root_of_a_name_is_tried() {
    let (old, new) = (ca("root", None, |_| {}), ca("root", None, |_| {}));
    let server = leaf(Some(&new), |_| {});
    assert_eq!(check(&[&server], &[&old, &new]), "");
    assert!(check(&[&server], &[&old]).contains("signature verification failure"));
}

#[test]
fn all_key_types_sign() {
    for algorithm in [
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ECDSA_P521_SHA512,
        &rcgen::PKCS_ED25519,
        &rcgen::PKCS_RSA_SHA256,
    ] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let root = make("root", None, key, |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        });
        assert_eq!(check(&[&leaf(Some(&root), |_| {})], &[&root]), "");
    }
}

#[test]
fn legacy_certificates_are_judged_as_in_go() {
    let all = certificates(include_bytes!("../../testdata/legacy.pem"));
    let (roots, leaves) = all.split_at(2);
    let faults = ["", "", "", "insecure", "not valid for any names"];
    assert_eq!(leaves.len(), faults.len());
    for (leaf, fault) in leaves.iter().zip(faults) {
        let found = verify(leaf, &[], roots, HOST, NOW).err();
        assert_eq!(found.is_none(), fault.is_empty(), "{found:?}");
        assert!(found.unwrap_or_default().contains(fault));
    }
    // Version 1 is no CA as an intermediate.
    let found = verify(&leaves[0], &roots[..1], &roots[1..], HOST, NOW);
    assert!(found.unwrap_err().contains("cannot sign"));
    let small = Certificate::parse(&roots[1]).unwrap();
    assert!(small.check_key().is_err());
}

#[test]
fn the_rules_apply_to_roots_and_intermediates() {
    fn constrain(params: &mut CertificateParams, permitted: &[&str], excluded: &[&str]) {
        let subtrees = |names: &[&str]| {
            let names = names.iter().map(|name| (*name).to_owned());
            names.map(GeneralSubtree::DnsName).collect()
        };
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: subtrees(permitted),
            excluded_subtrees: subtrees(excluded),
        });
    }
    let cases: [(Edit, &str); 17] = [
        (|_| {}, ""),
        (|it| it.not_before = date_time_ymd(1, 1, 1), ""),
        (
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any],
            "",
        ),
        (
            |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(255)),
            "",
        ),
        // inhibitAnyPolicy and policyConstraints.
        (|it| critical(it, &[2, 5, 29, 54], &[2, 1, 0]), ""),
        (
            |it| critical(it, &[2, 5, 29, 36], &[0x30, 3, 0x80, 1, 0]),
            "requireExplicitPolicy",
        ),
        (|it| it.not_before = date_time_ymd(2031, 1, 1), "is before"),
        (|it| constrain(it, &[], &["DEFAULT.svc"]), "not authorized"),
        (|it| constrain(it, &["default.svc"], &["other.svc"]), ""),
        (|it| constrain(it, &["ault.svc"], &[]), "not authorized"),
        (|it| constrain(it, &[], &["svc"]), "not authorized"),
        (|it| it.is_ca = IsCa::NoCa, "cannot sign"),
        (|it| it.is_ca = IsCa::ExplicitNoCa, "cannot sign"),
        (
            |it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature],
            "cannot sign",
        ),
        (
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            "incompatible key usage",
        ),
        (
            |it| it.not_after = date_time_ymd(2029, 1, 1),
            "current time 2030-01-01T00:00:00Z is after 2029-01-01T00:00:00Z",
        ),
        (
            |it| critical(it, &[1, 2, 3], &[5, 0]),
            "unhandled critical extension",
        ),
    ];
    let root = ca("root", None, |_| {});
    for (edit, fault) in cases {
        let issuer = ca("issuer", Some(&root), edit);
        let server = leaf(Some(&issuer), |_| {});
        for found in [
            check(&[&server], &[&issuer]),
            check(&[&server, &issuer], &[&root]),
        ] {
            assert_fault(&found, fault);
        }
    }
}

#[test]
fn the_path_length_counts_intermediates() {
    let root = ca("root", None, |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    });
    assert_eq!(check(&[&leaf(Some(&root), |_| {})], &[&root]), "");
    let issuer = ca("issuer", Some(&root), |_| {});
    let server = leaf(Some(&issuer), |_| {});
    assert!(check(&[&server, &issuer], &[&root]).contains("too many intermediates"));
    assert_eq!(check(&[&server], &[&root]), UNKNOWN_AUTHORITY);

    let root = ca("root", None, |_| {});
    for (length, fault) in [(0, "too many intermediates"), (1, "")] {
        let upper = ca("upper", Some(&root), |it| {
            it.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
        });
        let lower = ca("lower", Some(&upper), |_| {});
        let server = leaf(Some(&lower), |_| {});
        assert_fault(&check(&[&server, &upper, &lower], &[&root]), fault);
        assert_fault(&check(&[&server, &lower], &[&upper]), fault);
    }
}

#[test]
fn the_host_must_be_a_subject_alternative_name() {
    let root = ca("root", None, |_| {});
    let with = |names: &[&str]| check(&[&leaf(Some(&root), |it| sans(it, names))], &[&root]);
    assert_eq!(with(&["other", "*.DEFAULT.svc"]), "");
    assert_eq!(
        with(&["*.svc", "hook"]),
        "x509: certificate is valid for *.svc, hook, not hook.default.svc"
    );
    assert!(with(&[]).contains("legacy Common Name"));
    assert_eq!(with(&["not a name", "https://hook", HOST]), "");
    let short = [leaf(None, |it| sans(it, &["*.internal"])).der];
    for (host, matches) in [
        ("a.internal", true),
        ("a.b.internal", false),
        ("internal", false),
    ] {
        assert_eq!(verify(&short[0], &[], &short, host, NOW).is_ok(), matches);
    }
    let by_address = leaf(None, |params| sans(params, &["192.0.2.1"]));
    let roots = [by_address.der.clone()];
    assert_eq!(verify(&roots[0], &[], &roots, "192.0.2.1", NOW), Ok(()));
    assert!(verify(&roots[0], &[], &roots, "192.0.2.2", NOW).is_err());
}

#[test]
fn a_bundle_may_hold_other_text() {
    let (first, second) = (ca("first", None, |_| {}), ca("second", None, |_| {}));
    let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let pem = format!("\u{feff}{}# note\n{broken}{}", first.pem, second.pem);
    let found = certificates(pem.replace('\n', "\r\n").as_bytes());
    assert_eq!(found, [first.der, second.der]);
    assert_eq!(certificates(broken.as_bytes()), []);
}

#[test]
fn a_changed_certificate_is_refused() {
    let root = ca("root", None, |_| {});
    let (server, roots) = (leaf(Some(&root), |_| {}), [root.der.clone()]);
    let signed = Certificate::parse(&server.der).unwrap();
    let length = signed.0.tbs_certificate.as_ref().len();
    let config = ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    };
    proptest!(config, |(at in 4..4 + length, bits in 1..=u8::MAX)| {
        let mut changed = server.der.to_vec();
        changed[at] ^= bits;
        prop_assert!(verify(&changed, &[], &roots, HOST, NOW).is_err());
    });
}

#[test]
fn the_rules_apply_to_a_leaf_even_in_the_bundle() {
    let cases: [(Edit, &str); 6] = [
        (|it| it.not_before = date_time_ymd(1, 1, 1), ""),
        (|it| it.not_before = date_time_ymd(2031, 1, 1), "is before"),
        (|it| it.not_after = date_time_ymd(2029, 1, 1), "is after"),
        (
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            "incompatible key usage",
        ),
        (
            |it| critical(it, &[1, 2, 3], &[5, 0]),
            "unhandled critical extension",
        ),
        (|it| sans(it, &["other"]), "is valid for other"),
    ];
    let root = ca("root", None, |_| {});
    for (edit, fault) in cases {
        let server = leaf(Some(&root), edit);
        assert_fault(&check(&[&server], &[&root]), fault);
        assert_fault(&check(&[&server], &[&server]), fault);
    }
}

#[test]
fn no_spelling_of_a_name_evades_a_constraint() {
    let root = ca("root", None, |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: Vec::new(),
            excluded_subtrees: vec![
                GeneralSubtree::DnsName("vault.other.svc".into()),
                GeneralSubtree::DnsName("vault.internal".into()),
                GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([192, 0, 2, 0], 24)),
            ],
        });
    });
    let issuer = ca("issuer", Some(&root), |_| {});
    for (name, is_allowed) in [
        ("a.other.svc", true),
        ("198.51.100.1", true),
        ("VAULT.other.svc", false),
        ("vault.other.svc.", false),
        ("*.other.svc", false),
        ("*.internal", false),
        ("192.0.2.1", false),
        ("::ffff:192.0.2.1", false),
    ] {
        // With the CA flag, which webpki does not get to see.
        let server = ca("server", Some(&issuer), |it| sans(it, &[HOST, name]));
        let found = check(&[&server, &issuer], &[&root]);
        assert_eq!(found.is_empty(), is_allowed, "{name}: {found}");
    }
}

#[test]
fn a_constraint_on_directory_names_is_ignored_unless_it_is_critical() {
    for (domain, is_critical, fault) in [
        (b"svc", false, ""),
        (b"org", false, "not authorized"),
        (b"svc", true, "unhandled"),
    ] {
        let der = [
            &b"\x30\x0f\xa0\x0d\x30\x04\xa4\x02\x30\x00\x30\x05\x82\x03"[..],
            domain,
        ]
        .concat();
        let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 30], der);
        extension.set_criticality(is_critical);
        let root = ca("root", None, |it| it.custom_extensions.push(extension));
        assert_fault(&check(&[&leaf(Some(&root), |_| {})], &[&root]), fault);
    }
}

#[test]
fn a_certificate_cannot_borrow_the_signature_of_its_expired_twin() {
    let (root, key) = (
        ca("root", None, |_| {}),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    let [expired, mut renewed] = [2029, 2031].map(|year| {
        let key = KeyPair::from_pem(&key.serialize_pem()).unwrap();
        make("issuer", Some(&root), key, |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = date_time_ymd(year, 1, 1);
        })
    });
    let server = leaf(Some(&renewed), |_| {});
    assert_eq!(check(&[&server, &expired, &renewed], &[&root]), "");
    let mut parts = members(&expired.der).unwrap();
    parts[0] = members(&renewed.der).unwrap()[0];
    renewed.der = sequence(&parts).into();
    assert_ne!(check(&[&server, &expired, &renewed], &[&root]), "");
    assert_ne!(check(&[&server, &renewed, &expired], &[&root]), "");
}

#[test]
fn path_building_and_constraint_checks_are_bounded() {
    let root = ca("root", None, |_| {});
    let namesakes: Vec<_> = (0..30).map(|_| ca("issuer", None, |_| {})).collect();
    let server = leaf(Some(&namesakes[0]), |_| {});
    let chain: Vec<_> = [&server].into_iter().chain(&namesakes).collect();
    assert_fault(&check(&chain, &[&root]), "attempts limit reached");

    let issuer = ca("issuer", Some(&root), |params| {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: Vec::new(),
            excluded_subtrees: vec![GeneralSubtree::DnsName("a".into()); 600],
        });
    });
    let server = leaf(Some(&issuer), |it| sans(it, &[HOST; 600]));
    assert_fault(&check(&[&server, &issuer], &[&root]), "ComparisonsExceeded");
}
