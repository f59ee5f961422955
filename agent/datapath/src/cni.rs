//! CNI, the Container Network Interface (version 1.1 of its specification).
//!
//! Pintle is both sides of it: a plugin, by which other runtimes connect containers to its pod network,
//! and a runtime, whose pods may be connected by the plugins of others. Owns nothing.
//!
//! - [`Version`]: which operations there are.
//! - [`PluginError`]: how plugins fail.
//! - [`list`]: networks as administrators write them.
//! - [`exec`]: calls one plugin.
//! - [`chain`]: connects a container by all plugins of a network.

pub mod chain;
mod error;
pub mod exec;
pub mod list;
mod version;

pub use error::{PluginError, code};
pub use list::NetworkList;
pub use version::{UnknownVersion, Version};

/// Whether the specification allows it as the name of a network or the id of a container.
pub(crate) fn is_identifier(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Whether Linux and the specification allow it as the name of an interface.
pub(crate) fn is_interface(text: &str) -> bool {
    !["", ".", ".."].contains(&text)
        && text.len() < 16
        && !text.contains(|letter: char| {
            letter == '/' || letter == ':' || letter.is_whitespace() || letter.is_control()
        })
}
