//! Verifies a server's certificate chain by the rules of Go's `crypto/x509`, in its words.
//!
//! webpki verifies the path ([`chain`]), but knows only the name, key and name
//! constraints of a root, and cannot trust a leaf directly. So the rules for a single certificate are here: validity,
//! key usages and critical extensions.

use std::collections::HashSet;
use std::net::IpAddr;

use base64::Engine as _;
use rustls::pki_types::{CertificateDer, ServerName};
use x509_parser::prelude::{
    FromDer as _, GeneralName, ParsedExtension, X509Certificate, X509Extension, X509Version,
};
use x509_parser::public_key::PublicKey;

mod chain;
mod reduce;
#[cfg(test)]
mod tests;

/// The start of the error for a certificate that no root has signed.
const UNKNOWN_AUTHORITY: &str = pintle_util::reason::UNKNOWN_AUTHORITY.text();

/// The certificates of a PEM bundle. As in Go, other blocks and malformed ones are skipped.
pub fn certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    String::from_utf8_lossy(pem)
        .split("-----BEGIN CERTIFICATE-----")
        .skip(1)
        .filter_map(|block| {
            let (base64, _) = block.split_once("-----END CERTIFICATE-----")?;
            let base64: String = base64.split_ascii_whitespace().collect();
            let der = base64::engine::general_purpose::STANDARD.decode(base64);
            der.ok().filter(|der| Certificate::parse(der).is_ok())
        })
        .map(CertificateDer::from)
        .collect()
}

/// Verifies that `leaf` is valid for the server `host` at the Unix time `now`.
pub(super) fn verify(
    leaf: &[u8],
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    host: &str,
    now: i64,
) -> Result<(), String> {
    let certificate = Certificate::parse(leaf)?;
    certificate.check(now)?;
    certificate.check_host(host)?;
    if roots.iter().any(|root| **root == *leaf) {
        return Ok(());
    }
    let mut intermediates: Vec<_> = (intermediates.iter())
        .filter(|der| ***der != *leaf)
        .filter_map(|der| Certificate::parse(der).ok())
        .collect();
    let issuers: HashSet<_> = (intermediates.iter().chain([&certificate]))
        .map(|it| it.0.issuer().as_raw().to_vec())
        .collect();
    // Why a possible issuer is left out.
    let mut refusal = None;
    let mut is_usable = |candidate: &Certificate<'_>, is_root| {
        issuers.contains(candidate.0.subject().as_raw())
            && (candidate.check_issuer(is_root))
                .and_then(|()| candidate.check(now))
                .map_err(|why| refusal = Some(why))
                .is_ok()
    };
    intermediates.retain(|it| is_usable(it, false));
    let roots = roots.iter().filter_map(|der| Certificate::parse(der).ok());
    let roots: Vec<_> = roots.filter(|it| is_usable(it, true)).collect();
    chain::verify(&certificate, &intermediates, &roots).map_err(|error| describe(&error, refusal))
}

fn describe(error: &webpki::Error, refusal: Option<String>) -> String {
    use webpki::Error;
    let why = match error {
        Error::UnknownIssuer => return refusal.unwrap_or_else(|| UNKNOWN_AUTHORITY.to_owned()),
        Error::InvalidSignatureForPublicKey
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            return refusal.unwrap_or_else(|| unknown_authority("signature verification failure"));
        }
        Error::UnsupportedSignatureAlgorithmContext(_) => {
            return unknown_authority("cannot verify signature: insecure or unsupported algorithm");
        }
        Error::NameConstraintViolation => {
            "a root or intermediate certificate is not authorized to sign for this name"
        }
        Error::PathLenConstraintViolated => "too many intermediates for path length constraint",
        Error::MaximumSignatureChecksExceeded => {
            "signature check attempts limit reached while verifying certificate chain"
        }
        other => &format!("invalid certificate chain: {other}"),
    };
    format!("x509: {why}")
}

fn unknown_authority(why: &str) -> String {
    format!("{UNKNOWN_AUTHORITY} (possibly because of \"x509: {why}\")")
}

pub(super) struct Certificate<'a>(X509Certificate<'a>);

impl<'a> Certificate<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Result<Self, String> {
        match X509Certificate::from_der(der) {
            Ok((rest, parsed))
                if rest.is_empty()
                    && parsed.extensions_map().is_ok()
                    && parsed.signature_algorithm == parsed.signature
                    // These fail for a malformed extension, which must not count as an absent one.
                    && parsed.basic_constraints().is_ok()
                    && parsed.key_usage().is_ok()
                    && parsed.extended_key_usage().is_ok()
                    && parsed.name_constraints().is_ok() =>
            {
                Ok(Self(parsed))
            }
            _ => Err("x509: malformed certificate".to_owned()),
        }
    }

    /// The DER of the `SubjectPublicKeyInfo`.
    pub(super) fn public_key_info(&self) -> &'a [u8] {
        self.0.tbs_certificate.subject_pki.raw
    }

    /// Refuses a key whose handshake signatures the crypto library cannot verify.
    pub(super) fn check_key(&self) -> Result<(), String> {
        const MIN_RSA_BYTES: usize = 256;
        match self.0.public_key().parsed() {
            Ok(PublicKey::RSA(key)) if key.modulus.len() < MIN_RSA_BYTES => {
                Err("invalid RSA key: expected at least 2048 bits".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Only version 3 has extensions.
    fn raw_extensions(&self) -> impl Iterator<Item = &X509Extension<'a>> {
        let is_v3 = self.0.version() == X509Version::V3;
        self.0.extensions().iter().filter(move |_| is_v3)
    }

    fn extensions(&self) -> impl Iterator<Item = &ParsedExtension<'a>> {
        self.raw_extensions().map(X509Extension::parsed_extension)
    }

    fn names(&self) -> impl Iterator<Item = &GeneralName<'a>> {
        self.extensions().flat_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(names) => &names.general_names[..],
            _ => &[],
        })
    }

    /// The rules for every certificate of a chain.
    fn check(&self, now: i64) -> Result<(), String> {
        let validity = self.0.validity();
        let (start, end) = (
            validity.not_before.timestamp(),
            validity.not_after.timestamp(),
        );
        if now < start || now > end {
            let time = |second| jiff::Timestamp::from_second(second).unwrap_or_default();
            let (relation, bound) = if now < start {
                ("before", start)
            } else {
                ("after", end)
            };
            return Err(format!(
                "x509: certificate has expired or is not yet valid: current time {} is {relation} {}",
                time(now),
                time(bound)
            ));
        }
        for extension in self.raw_extensions() {
            let fault = match extension.parsed_extension() {
                ParsedExtension::ExtendedKeyUsage(usage) if !(usage.any || usage.server_auth) => {
                    "certificate specifies an incompatible key usage"
                }
                ParsedExtension::PolicyConstraints(policy)
                    if policy.require_explicit_policy.is_some() =>
                {
                    "requireExplicitPolicy is not supported"
                }
                ParsedExtension::NameConstraints(constraints)
                    if extension.critical
                        && (constraints.permitted_subtrees.iter())
                            .chain(&constraints.excluded_subtrees)
                            .flatten()
                            .any(|subtree| !is_constrained(&subtree.base)) =>
                {
                    "unhandled critical extension"
                }
                ParsedExtension::BasicConstraints(_)
                | ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::CRLDistributionPoints(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::InhibitAnyPolicy(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::NameConstraints(_)
                | ParsedExtension::PolicyConstraints(_)
                | ParsedExtension::PolicyMappings(_)
                | ParsedExtension::SubjectAlternativeName(_) => continue,
                _ if extension.critical => "unhandled critical extension",
                _ => continue,
            };
            return Err(format!("x509: {fault}"));
        }
        Ok(())
    }

    fn check_host(&self, host: &str) -> Result<(), String> {
        let ip = host.parse::<IpAddr>().ok();
        let name = ip.map_or_else(
            || ServerName::try_from(host),
            |ip| Ok(ip.to_canonical().into()),
        );
        if name.is_ok_and(|name| chain::names_host(self, &name)) {
            return Ok(());
        }
        if ip.is_some() {
            return Err(format!(
                "x509: cannot validate certificate for {host} because it is not among its IP SANs"
            ));
        }
        let names: Vec<&str> = (self.names())
            .filter_map(|name| match name {
                GeneralName::DNSName(name) => Some(*name),
                _ => None,
            })
            .collect();
        let wanted = host.strip_suffix('.').unwrap_or(host);
        // webpki refuses a wildcard directly below a top-level domain, such as `*.internal`.
        if let Some((_, parent)) = wanted.split_once('.')
            && !parent.contains('.')
            && (names.iter().filter_map(|name| name.strip_prefix("*.")))
                .any(|it| it.eq_ignore_ascii_case(parent))
        {
            return Ok(());
        }
        let mut common_names = self.0.subject().iter_common_name();
        Err(if !names.is_empty() {
            let names = names.join(", ");
            let names = names.escape_debug();
            format!("x509: certificate is valid for {names}, not {host}")
        } else if common_names.any(|name| {
            name.as_str()
                .is_ok_and(|name| name.eq_ignore_ascii_case(wanted))
        }) {
            "x509: certificate relies on legacy Common Name field, use SANs instead".to_owned()
        } else {
            format!("x509: certificate is not valid for any names, but wanted to match {host}")
        })
    }

    /// Whether this certificate may sign others.
    fn check_issuer(&self, is_root: bool) -> Result<(), String> {
        // Version 1 cannot say that it is a CA, and counts as one only in the bundle.
        let mut is_ca = is_root && self.0.version() != X509Version::V3;
        let mut may_sign = true;
        for extension in self.extensions() {
            match extension {
                ParsedExtension::BasicConstraints(constraints) => is_ca = constraints.ca,
                ParsedExtension::KeyUsage(usage) => {
                    may_sign = usage.flags == 0 || usage.key_cert_sign();
                }
                _ => {}
            }
        }
        if is_ca && may_sign {
            return Ok(());
        }
        Err(unknown_authority(
            "invalid signature: parent certificate cannot sign this kind of certificate",
        ))
    }

    /// How many intermediates may be below this CA.
    fn max_path_length(&self) -> usize {
        let limit = self.extensions().find_map(|extension| match extension {
            ParsedExtension::BasicConstraints(constraints) => constraints.path_len_constraint,
            _ => None,
        });
        limit.map_or(usize::MAX, |limit| limit as usize)
    }
}

/// Whether Go constrains names of this type.
fn is_constrained(name: &GeneralName<'_>) -> bool {
    matches!(
        name,
        GeneralName::DNSName(_)
            | GeneralName::IPAddress(_)
            | GeneralName::RFC822Name(_)
            | GeneralName::URI(_)
    )
}
