//! Re-encodes a certificate with only its names, key, constraints and signature. [`super::chain`] says why.

use std::net::Ipv6Addr;

use pintle_util::der::{SEQUENCE, encode, members, sequence};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::ParsedExtension;

use super::Certificate;

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OID: u8 = 0x06;
const EXTENSIONS: u8 = 0xa3;
const IP_ADDRESS: u8 = 0x87;
/// The `GeneralName`s that Go constrains: email, DNS, URI and IP.
const CONSTRAINED: [u8; 4] = [0x81, 0x82, 0x86, IP_ADDRESS];
const TRUE: &[u8] = &[0x01, 1, 0xff];
const VERSION_3: &[u8] = &[0xa0, 3, INTEGER, 1, 2];
/// A `UTCTime`.
const UNIX_EPOCH: &[u8] = b"\x17\x0d700101000000Z";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Leaf,
    Issuer,
}

/// A certificate that is valid at the Unix epoch.
pub(super) struct Reduced {
    pub(super) der: CertificateDer<'static>,
    pub(super) tbs: Vec<u8>,
}

/// `None` if the certificate is malformed.
pub(super) fn reduce(certificate: &Certificate<'_>, role: Role, serial: usize) -> Option<Reduced> {
    let mut extensions = Vec::new();
    for extension in certificate.raw_extensions() {
        let fields = match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(it) if it.ca && role == Role::Issuer => {
                // No path is longer than what one byte can say.
                let length = i8::try_from(certificate.max_path_length()).unwrap_or(i8::MAX);
                [TRUE, &encode(INTEGER, &length.to_be_bytes())].concat()
            }
            ParsedExtension::SubjectAlternativeName(_) => members(extension.value)?
                .into_iter()
                .flat_map(canonical_name)
                .collect(),
            ParsedExtension::NameConstraints(_) => name_constraints(extension.value)?,
            _ => continue,
        };
        if !fields.is_empty() {
            let value = encode(OCTET_STRING, &encode(SEQUENCE, &fields));
            extensions.extend(sequence(&[&encode(OID, extension.oid.as_bytes()), &value]));
        }
    }
    let [_, algorithm, signature] = members(certificate.0.as_raw())?[..] else {
        return None;
    };
    let tbs = sequence(&[
        VERSION_3,
        &encode(INTEGER, serial.to_string().as_bytes()),
        algorithm,
        certificate.0.issuer().as_raw(),
        &sequence(&[UNIX_EPOCH, UNIX_EPOCH]),
        certificate.0.subject().as_raw(),
        certificate.public_key_info(),
        &encode(EXTENSIONS, &encode(SEQUENCE, &extensions)),
    ]);
    let der = sequence(&[&tbs, algorithm, signature]).into();
    Some(Reduced { der, tbs })
}

/// An IPv4-mapped address names the IPv4 host, so IPv4 constraints must apply to it.
fn canonical_name(name: &[u8]) -> Vec<u8> {
    (name.strip_prefix(&[IP_ADDRESS, 16]))
        .and_then(|octets| <[u8; 16]>::try_from(octets).ok())
        .and_then(|octets| Ipv6Addr::from(octets).to_ipv4_mapped())
        .map_or_else(|| name.to_vec(), |ip| encode(IP_ADDRESS, &ip.octets()))
}

/// The permitted and excluded subtrees, without those that Go ignores in a non-critical extension.
fn name_constraints(der: &[u8]) -> Option<Vec<u8>> {
    let mut lists = Vec::new();
    for list in members(der)? {
        let mut subtrees = Vec::new();
        for subtree in members(list)? {
            let base = *members(subtree)?.first()?;
            if CONSTRAINED.contains(base.first()?) {
                subtrees.extend(encode(SEQUENCE, base));
            }
        }
        if !subtrees.is_empty() {
            lists.extend(encode(*list.first()?, &subtrees));
        }
    }
    Some(lists)
}
