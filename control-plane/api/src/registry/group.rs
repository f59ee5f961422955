//! The resources of one API group, and the order of its versions.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use pintle_util::sort::Order as _;

use crate::registry::Resource;

#[derive(Debug, Clone, Default)]
pub(super) struct Group {
    pub(super) name: String,
    /// In the order that discovery lists them.
    pub(super) builtin: Vec<Arc<Resource>>,
    /// Sorted by plural name, then by version.
    added: Vec<Arc<Resource>>,
}

impl Group {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn resources(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.builtin.iter().chain(&self.added)
    }

    pub(super) fn lookup(&self, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        let mut builtin = self.builtin.iter();
        builtin
            .find(|resource| resource.plural == plural && resource.version == version)
            .or_else(|| self.added.get(self.search(version, plural).ok()?))
    }

    fn search(&self, version: &str, plural: &str) -> Result<usize, usize> {
        self.added
            .binary_search_by(|known| (&*known.plural, &*known.version).cmp(&(plural, version)))
    }

    /// Adds, replaces or removes a descriptor, and returns the former one.
    pub(super) fn set(
        &mut self,
        version: &str,
        plural: &str,
        new: Option<Arc<Resource>>,
    ) -> Option<Arc<Resource>> {
        let mut builtin = self.builtin.iter();
        if let Some(i) = builtin.position(|it| it.plural == plural && it.version == version) {
            return self.builtin.splice(i..=i, new).next();
        }
        let range = match self.search(version, plural) {
            Ok(i) => i..i + 1,
            Err(i) => i..i,
        };
        self.added.splice(range, new).next()
    }

    /// The preferred version first: built-in ones in their own order, then the others by priority.
    pub(super) fn versions(&self) -> Vec<&str> {
        let mut added: Vec<&str> = self.added.iter().map(|it| &*it.version).collect();
        added.order_by_cached_key(|version| version_order(version));
        let mut seen = HashSet::new();
        let all = self.builtin.iter().map(|it| &*it.version).chain(added);
        all.filter(|version| seen.insert(*version)).collect()
    }
}

/// Sorts versions by Kubernetes' priority: `v2`, `v1`, `v1beta2`, `v1beta1`, `v2alpha1`, then other names
/// alphabetically.
pub(crate) fn version_order(version: &str) -> impl Ord + use<> {
    fn number(digits: &str) -> Option<u64> {
        let is_plain = digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse().ok().filter(|_| is_plain)
    }
    let priority = version.strip_prefix('v').and_then(|rest| {
        for (stability, name) in [(0, "alpha"), (1, "beta")] {
            if let Some((major, minor)) = rest.split_once(name) {
                return Some((stability, number(major)?, number(minor)?));
            }
        }
        Some((2, number(rest)?, 0))
    });
    (Reverse(priority), version.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_sort_by_priority() {
        let expected: Vec<_> =
            "v10 v2 v1 v11beta2 v10beta3 v3beta1 v12alpha1 v11alpha2 foo1 foo10 v1beta"
                .split(' ')
                .collect();
        let mut versions = expected.clone();
        versions.sort_unstable();
        versions.sort_by_key(|version| version_order(version));
        assert_eq!(versions, expected);
    }
}
