//! Names and aliases that mark the links of an instance. Pure.

use sha2::{Digest, Sha256};

/// First part of the names of an instance's links.
pub(crate) fn link_prefix(instance: &str) -> String {
    let short: String = instance.chars().take(4).collect();
    format!("pt{short}")
}

/// Whether a link is one that some instance has made, by its name.
pub fn is_own_link(name: &str) -> bool {
    let short = name.strip_prefix("pt").and_then(|rest| rest.get(..4));
    let rest = name.get(6..).unwrap_or_default();
    short.is_some_and(|short| short.bytes().all(|digit| digit.is_ascii_hexdigit()))
        && (matches!(rest, "gw" | "vx" | "wg") || rest.len() == 9)
}

/// Name of the host side of a pod's pair: the same for the same pod, 15 characters at most.
pub(crate) fn link_name(instance: &str, uid: &str) -> String {
    let hash = hex::encode(Sha256::digest(uid.as_bytes()));
    format!("{}{}", link_prefix(instance), &hash[..9])
}

/// Mark on the host side of a pod's pair.
pub(crate) fn link_alias(instance: &str, uid: &str) -> String {
    format!("pintle:{instance}:{uid}")
}

/// Whether the text has the form of an instance ID. An operator's own tables and chains may have Pintle's name too.
pub(crate) fn is_instance_id(text: &str) -> bool {
    text.len() == 8 && text.bytes().all(|it| it.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_an_interface_and_differ() {
        let name = link_name("0a1b2c3d", "5f0e4c1a-8f0a-4f0e-9d0c-6f9a6f1b2c3d");
        assert_eq!(name.len(), 15);
        assert!(name.starts_with("pt0a1b"));
        assert_ne!(name, link_name("0a1b2c3d", "other"));
        assert_ne!(
            name,
            link_name("1a1b2c3d", "5f0e4c1a-8f0a-4f0e-9d0c-6f9a6f1b2c3d")
        );
    }
}
