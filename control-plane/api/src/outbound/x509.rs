//! Verifies a server's certificate chain by the rules of Go's `crypto/x509`, in its words.
//!
//! Webhooks are tested against Go, and many use certificates that webpki refuses, such as a leaf that is its own
//! CA. webpki in turn checks neither the expiry nor the constraints of a root. Parsing and signatures are the
//! libraries' work; only the policy is here.

use std::net::IpAddr;
use std::sync::LazyLock;

use aws_lc_rs::signature::{self, UnparsedPublicKey};
use base64::Engine as _;
use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, alg_id};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{
    FromDer as _, GeneralName, GeneralSubtree, ParsedExtension, X509Certificate, X509Extension,
    X509Version,
};
use x509_parser::public_key::PublicKey;

#[cfg(test)]
mod tests;

/// Bounds the work for a chain of mutually signed certificates.
const MAX_SIGNATURE_CHECKS: usize = 100;
const UNKNOWN_AUTHORITY: &str = "x509: certificate signed by unknown authority";

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| default_provider().signature_verification_algorithms);

/// The certificates of a PEM bundle. As in Go, other blocks and malformed ones are skipped.
pub(super) fn bundle(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = String::from_utf8_lossy(pem);
    let certificates: Vec<_> = text
        .split("-----BEGIN CERTIFICATE-----")
        .skip(1)
        .filter_map(|block| {
            let (base64, _) = block.split_once("-----END CERTIFICATE-----")?;
            let base64: String = base64.split_ascii_whitespace().collect();
            let der = base64::engine::general_purpose::STANDARD.decode(base64);
            der.ok().filter(|der| Certificate::parse(der).is_ok())
        })
        .map(CertificateDer::from)
        .collect();
    if certificates.is_empty() {
        return Err("unable to load root certificates: unable to parse bytes as PEM block".into());
    }
    Ok(certificates)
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
    let roots = roots.iter().map(|der| (&der[..], true));
    let issuers: Vec<_> = roots
        .chain(intermediates.iter().map(|der| (&der[..], false)))
        .filter_map(|(der, is_root)| Some((Certificate::parse(der).ok()?, is_root)))
        .collect();
    let mut checks_left = MAX_SIGNATURE_CHECKS;
    complete(&[&certificate], &issuers, now, &mut checks_left)
}

/// Extends a chain, which starts at the leaf, to a root.
fn complete<'a>(
    chain: &[&Certificate<'a>],
    issuers: &[(Certificate<'a>, bool)],
    now: i64,
    checks_left: &mut usize,
) -> Result<(), String> {
    let mut failure = UNKNOWN_AUTHORITY.to_owned();
    let Some(child) = chain.last() else {
        return Err(failure);
    };
    for (issuer, is_root) in issuers {
        if issuer.0.subject().as_raw() != child.0.issuer().as_raw()
            || chain
                .iter()
                .any(|link| link.0.as_raw() == issuer.0.as_raw())
        {
            continue;
        }
        *checks_left = checks_left.checked_sub(1).ok_or(
            "x509: signature check attempts limit reached while verifying certificate chain",
        )?;
        if let Err(why) = issuer.check_signed(child, *is_root) {
            let subject = issuer.0.subject().to_string();
            failure = format!(
                "{UNKNOWN_AUTHORITY} (possibly because of {why:?} while trying to verify candidate authority \
                 certificate {subject:?})"
            );
            continue;
        }
        let mut result = (issuer.check(now)).and_then(|()| issuer.check_constraints(chain));
        if result.is_ok() && !is_root {
            result = complete(&[chain, &[issuer]].concat(), issuers, now, checks_left);
        }
        match result {
            Ok(()) => return Ok(()),
            Err(why) => failure = why,
        }
    }
    Err(failure)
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

    /// Whether this certificate's key made the signature.
    pub(super) fn verifies(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let key = &self.0.public_key().subject_public_key.data;
        member(self.public_key_info(), 0) == Some(&algorithm.public_key_alg_id()[..])
            && algorithm.verify_signature(key, message, signature).is_ok()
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
                            .any(|subtree| name_type(&subtree.base).is_none()) =>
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
        if let Ok(ip) = host.parse::<IpAddr>() {
            let is_own = |name: &GeneralName<'_>| match name {
                GeneralName::IPAddress(bytes) => address(bytes) == Some(ip.to_canonical()),
                _ => false,
            };
            if self.names().any(is_own) {
                return Ok(());
            }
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
        let matches = |name: &&str| match (name.strip_prefix("*."), wanted.split_once('.')) {
            (Some(parent), Some((_, own))) => parent.eq_ignore_ascii_case(own),
            _ => name.eq_ignore_ascii_case(wanted),
        };
        if names.iter().any(matches) {
            return Ok(());
        }
        let mut common_names = self.0.subject().iter_common_name();
        Err(if !names.is_empty() {
            let names = names.join(", ");
            let names = names.escape_debug();
            format!("x509: certificate is valid for {names}, not {host}")
        } else if common_names.any(|name| name.as_str().is_ok_and(|name| matches(&name))) {
            "x509: certificate relies on legacy Common Name field, use SANs instead".to_owned()
        } else {
            format!("x509: certificate is not valid for any names, but wanted to match {host}")
        })
    }

    /// Whether this certificate may sign others, and signed `child`.
    fn check_signed(&self, child: &Self, is_root: bool) -> Result<(), &'static str> {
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
        if !(is_ca && may_sign) {
            return Err(
                "x509: invalid signature: parent certificate cannot sign this kind of certificate",
            );
        }
        let id = member(child.0.as_raw(), 1).unwrap_or_default();
        let message: &[u8] = child.0.tbs_certificate.as_ref();
        let signed = &child.0.signature_value.data[..];
        let mut algorithms = (ALGORITHMS.all.iter())
            .filter(|algorithm| algorithm.signature_alg_id()[..] == *id)
            .peekable();
        if algorithms.peek().is_none() {
            return Err("x509: cannot verify signature: insecure or unsupported algorithm");
        }
        // Go still accepts 1024-bit CAs.
        let legacy = UnparsedPublicKey::new(
            &signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY,
            &self.0.public_key().subject_public_key.data[..],
        );
        if algorithms.any(|algorithm| self.verifies(*algorithm, message, signed))
            || (alg_id::RSA_PKCS1_SHA256[..] == *id && legacy.verify(message, signed).is_ok())
        {
            return Ok(());
        }
        Err("x509: signature verification failure")
    }

    /// Checks this CA's path length and name constraints on the chain below it.
    fn check_constraints(&self, chain: &[&Self]) -> Result<(), String> {
        for extension in self.extensions() {
            match extension {
                ParsedExtension::BasicConstraints(constraints)
                    if (constraints.path_len_constraint)
                        .is_some_and(|most| chain.len() - 1 > most as usize) =>
                {
                    return Err("x509: too many intermediates for path length constraint".into());
                }
                ParsedExtension::NameConstraints(constraints) => {
                    let permitted = constraints.permitted_subtrees.as_deref();
                    let excluded = constraints.excluded_subtrees.as_deref();
                    let mut names = chain.iter().flat_map(|link| link.names());
                    if let Some(name) = names.find(|name| {
                        !is_permitted(
                            name,
                            permitted.unwrap_or_default(),
                            excluded.unwrap_or_default(),
                        )
                    }) {
                        return Err(format!(
                            "x509: a root or intermediate certificate is not authorized to sign for this name: {:?}",
                            name.to_string()
                        ));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The contents of a member of a DER sequence.
fn member(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
    Some(ip.ok()?.to_canonical())
}

/// The type of a name, if Go constrains it.
fn name_type(name: &GeneralName<'_>) -> Option<&'static str> {
    match name {
        GeneralName::DNSName(_) => Some("DNS"),
        GeneralName::IPAddress(_) => Some("IP"),
        GeneralName::RFC822Name(_) => Some("email"),
        GeneralName::URI(_) => Some("URI"),
        _ => None,
    }
}

fn is_permitted(
    name: &GeneralName<'_>,
    permitted: &[GeneralSubtree<'_>],
    excluded: &[GeneralSubtree<'_>],
) -> bool {
    let applies = |subtree: &&GeneralSubtree<'_>| {
        name_type(name).is_some() && name_type(name) == name_type(&subtree.base)
    };
    let mut permitted = permitted.iter().filter(applies).peekable();
    let is_excluded = |subtree: &GeneralSubtree<'_>| match (name, &subtree.base) {
        // A wildcard must not cover an excluded name.
        (GeneralName::DNSName(name), GeneralName::DNSName(base))
            if (name.strip_prefix("*.").zip(base.split_once('.')))
                .is_some_and(|(parent, (_, own))| parent.eq_ignore_ascii_case(own)) =>
        {
            true
        }
        _ => is_within(name, &subtree.base).unwrap_or(true),
    };
    (permitted.peek().is_none()
        || permitted.any(|subtree| is_within(name, &subtree.base) == Some(true)))
        && !excluded.iter().filter(applies).any(is_excluded)
}

/// `None` for email addresses and URIs: a constraint on them is taken as violated.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let (name, base) = (name.to_ascii_lowercase(), base.to_ascii_lowercase());
            Some(name.strip_suffix(&base).is_some_and(|rest| {
                base.is_empty() || base.starts_with('.') || rest.is_empty() || rest.ends_with('.')
            }))
        }
        (GeneralName::IPAddress(ip), GeneralName::IPAddress(base)) => {
            let (network, mask) = base.split_at(base.len() / 2);
            let mut bytes = ip.iter().zip(network).zip(mask);
            Some(
                ip.len() == network.len()
                    && bytes.all(|((own, network), mask)| own & mask == network & mask),
            )
        }
        _ => None,
    }
}
