//! Regular expressions: compiled at first use, and shared by all schemas and expressions that have the same one.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError, Weak};

use regex::Regex;

use crate::re2::{self, Cost, SyntaxError};

static LIVE: LazyLock<Mutex<HashMap<Arc<str>, Weak<Pattern>>>> = LazyLock::new(Mutex::default);

/// A regular expression in Go's syntax.
#[derive(Debug)]
pub struct Pattern {
    /// The text as given.
    pub source: Arc<str>,
    cost: OnceLock<Result<Cost, SyntaxError>>,
    compiled: OnceLock<Result<Regex, SyntaxError>>,
}

impl Pattern {
    /// The pattern with this text, which is not checked yet.
    pub fn shared(source: &str) -> Arc<Self> {
        let mut live = LIVE.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pattern) = live.get(source).and_then(Weak::upgrade) {
            return pattern;
        }
        let pattern = Arc::new(Self {
            source: source.into(),
            cost: OnceLock::new(),
            compiled: OnceLock::new(),
        });
        live.insert(Arc::clone(&pattern.source), Arc::downgrade(&pattern));
        pattern
    }

    /// Whether the pattern matches anywhere in the text.
    pub fn is_match(&self, text: &str) -> Result<bool, &SyntaxError> {
        self.regex().map(|regex| regex.is_match(text))
    }

    pub(crate) fn regex(&self) -> Result<&Regex, &SyntaxError> {
        self.compiled
            .get_or_init(|| re2::compile(&self.source))
            .as_ref()
    }

    pub(crate) fn is_compiled(&self) -> bool {
        self.compiled.get().is_some()
    }

    /// Checks the pattern without compiling it.
    pub(crate) fn cost(&self) -> Result<&Cost, &SyntaxError> {
        self.cost.get_or_init(|| re2::cost(&self.source)).as_ref()
    }
}

impl Drop for Pattern {
    fn drop(&mut self) {
        let mut live = LIVE.lock().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have replaced the entry already.
        if live
            .get(&self.source)
            .is_some_and(|entry| entry.strong_count() == 0)
        {
            live.remove(&self.source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_shared_while_it_is_used() {
        let source = "^shared while used$";
        let (first, second) = (Pattern::shared(source), Pattern::shared(source));
        assert!(Arc::ptr_eq(&first, &second));
        drop((first, second));
        assert!(!LIVE.lock().unwrap().contains_key(source));
    }
}
